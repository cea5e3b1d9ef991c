package recovery

import (
	"io"
	"net"
	"sync"

	"orrery.invalid/tests/members"
)

// link forwards connections to one address on loopback.
type link struct {
	listener net.Listener

	mutex sync.Mutex
	isCut bool
	open  []net.Conn
	// gate is shared by the connections since the last delay.
	gate *sync.RWMutex
}

func (w *world) startLink(to string) *link {
	l := &link{listener: must(net.Listen("tcp", members.Loopback+":0")), gate: &sync.RWMutex{}}
	w.cleanups = append(w.cleanups, func() { l.listener.Close(); l.cut(true) })
	go func() {
		for {
			client, err := l.listener.Accept()
			if err != nil {
				return
			}
			go l.forward(client, to)
		}
	}()
	return l
}

func (l *link) url() string { return "http://" + l.listener.Addr().String() }

// cut closes all connections, and refuses new ones until it is called with false.
func (l *link) cut(isCut bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, connection := range l.open {
		connection.Close()
	}
	l.isCut, l.open = isCut, nil
}

// delay holds back the requests on the connections that are open now. New connections are not affected.
func (l *link) delay() (deliver func()) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	held := l.gate
	held.Lock()
	l.gate = &sync.RWMutex{}
	return held.Unlock
}

func (l *link) forward(client net.Conn, to string) {
	defer client.Close()
	server, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	defer server.Close()
	l.mutex.Lock()
	isCut, gate := l.isCut, l.gate
	l.open = append(l.open, client, server)
	l.mutex.Unlock()
	if !isCut {
		// An error in either direction ends the connection.
		go func() { _, _ = io.Copy(client, server); client.Close() }()
		_, _ = io.Copy(gated{server, gate}, client)
	}
}

type gated struct {
	to   io.Writer
	gate *sync.RWMutex
}

func (g gated) Write(bytes []byte) (int, error) {
	g.gate.RLock()
	defer g.gate.RUnlock()
	return g.to.Write(bytes)
}
