package members

import (
	"bytes"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// pieceBytes is the most that a relay reads at once.
	pieceBytes = 64 << 10
	// piecesInFlight bounds what a delayed or held connection buffers in each direction.
	piecesInFlight = 32
)

// RelayOptions has the fixed properties of a relay. The zero value forwards at once, from a new port on loopback.
type RelayOptions struct {
	Listener net.Listener
	// Delay is added in each direction, and does not limit the bandwidth.
	Delay time.Duration
	// Admit sees each connection first, and may read from it. The relay calls wait, if there is one, before it
	// connects and after each read.
	Admit func(near net.Conn) (wait func(), isAdmitted bool)
}

// Relay forwards TCP connections to one address, and can delay, hold and cut them.
type Relay struct {
	options RelayOptions
	to      string
	made    atomic.Int64
	// held is locked while no bytes pass.
	held sync.RWMutex

	mutex sync.Mutex
	isCut bool
	open  map[net.Conn]bool
	// requests is shared by the connections since the last call of HoldOpenRequests.
	requests *sync.RWMutex
}

// StartRelay starts a relay to the address `to`.
func StartRelay(to string, options RelayOptions) (*Relay, error) {
	if options.Listener == nil {
		var err error
		if options.Listener, err = net.Listen("tcp", Loopback+":0"); err != nil {
			return nil, err
		}
	}
	r := &Relay{options: options, to: to, open: map[net.Conn]bool{}, requests: &sync.RWMutex{}}
	go func() {
		for {
			near, err := options.Listener.Accept()
			if err != nil {
				return
			}
			go r.serve(near)
		}
	}()
	return r, nil
}

// Address is where the relay listens.
func (r *Relay) Address() string { return r.options.Listener.Addr().String() }

// Connections counts those that were forwarded so far.
func (r *Relay) Connections() int64 { return r.made.Load() }

// Cut closes all connections, and new ones too until it is called with false.
func (r *Relay) Cut(isCut bool) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.isCut = isCut
	if isCut {
		for connection := range r.open {
			connection.Close()
		}
	}
}

// Hold holds back the bytes of all connections, in both directions.
func (r *Relay) Hold() (deliver func()) {
	r.held.Lock()
	return r.held.Unlock
}

// HoldOpenRequests holds back what the clients of the open connections send. New connections are not affected.
func (r *Relay) HoldOpenRequests() (deliver func()) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	held := r.requests
	held.Lock()
	r.requests = &sync.RWMutex{}
	return held.Unlock
}

// Close stops the relay, and closes its connections.
func (r *Relay) Close() {
	r.options.Listener.Close()
	r.Cut(true)
}

func (r *Relay) serve(near net.Conn) {
	defer r.forget(near)
	wait := func() {}
	if r.options.Admit != nil {
		given, isAdmitted := r.options.Admit(near)
		if !isAdmitted {
			return
		}
		if given != nil {
			wait = given
		}
	}
	wait()
	far, err := net.Dial("tcp", r.to)
	if err != nil {
		return
	}
	defer r.forget(far)
	r.mutex.Lock()
	isCut, requests := r.isCut, r.requests
	r.open[near], r.open[far] = true, true
	r.mutex.Unlock()
	if isCut {
		return
	}
	r.made.Add(1)
	var directions sync.WaitGroup
	directions.Go(func() { r.pass(far, near, wait, requests, &r.held) })
	directions.Go(func() { r.pass(near, far, wait, &r.held) })
	directions.Wait()
}

func (r *Relay) forget(connection net.Conn) {
	connection.Close()
	r.mutex.Lock()
	defer r.mutex.Unlock()
	delete(r.open, connection)
}

// piece is the result of one read.
type piece struct {
	bytes []byte
	err   error
	due   time.Time
}

// pass forwards one direction of a connection. Each piece waits while one of the gates is locked.
func (r *Relay) pass(to, from net.Conn, wait func(), gates ...*sync.RWMutex) {
	pieces, done := make(chan piece, piecesInFlight), make(chan struct{})
	defer close(done)
	go func() {
		buffer := make([]byte, pieceBytes)
		for err := error(nil); err == nil; {
			var count int
			count, err = from.Read(buffer)
			wait()
			select {
			case pieces <- piece{bytes.Clone(buffer[:count]), err, time.Now().Add(r.options.Delay)}:
			case <-done:
				return
			}
		}
	}()
	for piece := range pieces {
		time.Sleep(time.Until(piece.due))
		for _, gate := range gates {
			gate.RLock()
			gate.RUnlock()
		}
		// The other direction notices that the receiver is gone, and first delivers what it has sent.
		if _, err := to.Write(piece.bytes); err != nil {
			return
		}
		if half, ok := to.(interface{ CloseWrite() error }); ok && piece.err == io.EOF {
			_ = half.CloseWrite()
			return
		}
		if piece.err != nil {
			to.Close()
			return
		}
	}
}
