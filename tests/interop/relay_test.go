package interop

import (
	"bufio"
	"io"
	"net"
	"net/http"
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
