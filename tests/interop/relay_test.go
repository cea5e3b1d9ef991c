package interop

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"orrery.invalid/tests/members"
)

// relay is a link to one address on loopback that can be slow, held and cut.
type relay struct {
	listener net.Listener
	to       string
	// Each way.
	delay time.Duration
	// Locked while no bytes pass; they do afterwards.
	held sync.RWMutex
	// Connections that it has made.
	made atomic.Int64

	mutex sync.Mutex
	isCut bool
	open  []net.Conn
}

func startRelay(t *testing.T, to string, delay time.Duration) *relay {
	return serveRelay(t, must(net.Listen("tcp", members.Loopback+":0")), to, delay, false)
}

// serveRelay as a proxy expects HTTP's CONNECT first, and connects only to its own address.
func serveRelay(t *testing.T, listener net.Listener, to string, delay time.Duration, isProxy bool) *relay {
	r := &relay{listener: listener, to: to, delay: delay}
	t.Cleanup(func() { listener.Close(); r.cut(true) })
	go func() {
		for {
			near, err := listener.Accept()
			if err != nil {
				return
			}
			go r.serve(near, isProxy)
		}
	}()
	return r
}

func (r *relay) address() string { return r.listener.Addr().String() }

// cut closes all connections, and takes no new ones until it is called with false.
func (r *relay) cut(isCut bool) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.isCut = isCut
	if isCut {
		for _, connection := range r.open {
			connection.Close()
		}
		r.open = nil
	}
}

func (r *relay) serve(near net.Conn, isProxy bool) {
	defer near.Close()
	if isProxy {
		request, err := http.ReadRequest(bufio.NewReader(near))
		if err != nil || request.Method != http.MethodConnect || request.Host != r.to {
			io.WriteString(near, "HTTP/1.1 403 Forbidden\r\n\r\n")
			return
		}
		io.WriteString(near, "HTTP/1.1 200 OK\r\n\r\n")
	}
	far, err := net.Dial("tcp", r.to)
	if err != nil {
		return
	}
	defer far.Close()
	r.mutex.Lock()
	isCut := r.isCut
	r.open = append(r.open, near, far)
	r.mutex.Unlock()
	if !isCut {
		r.made.Add(1)
		go r.pass(far, near)
		r.pass(near, far)
	}
}

func (r *relay) pass(to, from net.Conn) {
	type piece struct {
		bytes []byte
		due   time.Time
	}
	pieces := make(chan piece, 64)
	go func() {
		defer close(pieces)
		for {
			bytes := make([]byte, 32<<10)
			count, err := from.Read(bytes)
			if err != nil {
				return
			}
			pieces <- piece{bytes[:count], time.Now().Add(r.delay)}
		}
	}()
	for piece := range pieces {
		time.Sleep(time.Until(piece.due))
		r.held.RLock()
		r.held.RUnlock()
		// Whoever has gone is noticed by the reader of the other way.
		to.Write(piece.bytes)
	}
	to.Close()
}
