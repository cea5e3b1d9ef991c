package interop

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"orrery.invalid/tests/members"
)

// startRelay starts a relay that delays each direction, and stops with the test.
func startRelay(t *testing.T, to string, delay time.Duration) *members.Relay {
	relay := must(members.StartRelay(to, members.RelayOptions{Delay: delay}))
	t.Cleanup(relay.Close)
	return relay
}

// startTap starts a relay that notices a text from a client, even while it is held.
func startTap(t *testing.T, to, text string) (relay *members.Relay, hasSeen func() bool) {
	found := &atomic.Bool{}
	listener := tapListener{must(net.Listen("tcp", members.Loopback+":0")), text, found}
	relay = must(members.StartRelay(to, members.RelayOptions{Listener: listener}))
	t.Cleanup(relay.Close)
	return relay, found.Load
}

type tapListener struct {
	net.Listener
	text  string
	found *atomic.Bool
}

type tapConnection struct {
	net.Conn
	listener tapListener
	// recent has the last bytes that were read, because two reads may share the text.
	recent string
}

func (l tapListener) Accept() (net.Conn, error) {
	connection, err := l.Listener.Accept()
	return &tapConnection{Conn: connection, listener: l}, err
}

func (c *tapConnection) Read(into []byte) (int, error) {
	count, err := c.Conn.Read(into)
	c.recent = c.recent[max(0, len(c.recent)-len(c.listener.text)):] + string(into[:count])
	if strings.Contains(c.recent, c.listener.text) {
		c.listener.found.Store(true)
	}
	return count, err
}

// startProxy starts an HTTP proxy that accepts only CONNECT requests for the address `to`.
func startProxy(t *testing.T, listener net.Listener, to string) *members.Relay {
	admit := func(near net.Conn) (func(), bool) {
		request, err := http.ReadRequest(bufio.NewReader(near))
		if err != nil || request.Method != http.MethodConnect || request.Host != to {
			io.WriteString(near, "HTTP/1.1 403 Forbidden\r\n\r\n")
			return nil, false
		}
		io.WriteString(near, "HTTP/1.1 200 OK\r\n\r\n")
		return nil, true
	}
	proxy := must(members.StartRelay(to, members.RelayOptions{Listener: listener, Admit: admit}))
	t.Cleanup(proxy.Close)
	return proxy
}
