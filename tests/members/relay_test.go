package members

import (
	"io"
	"net"
	"testing"
	"time"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// relayed returns a relay, and a function that opens a connection through it and returns both ends.
func relayed(t *testing.T) (*Relay, func() (client, server net.Conn)) {
	listener := must(net.Listen("tcp", Loopback+":0"))
	relay := must(StartRelay(listener.Addr().String(), RelayOptions{}))
	t.Cleanup(func() { relay.Close(); listener.Close() })
	return relay, func() (net.Conn, net.Conn) {
		client := must(net.Dial("tcp", relay.Address()))
		server := must(listener.Accept())
		t.Cleanup(func() { client.Close(); server.Close() })
		// An exchange shows that the relay has recorded the connection.
		must(io.WriteString(server, "!"))
		must(io.ReadFull(client, make([]byte, 1)))
		return client, server
	}
}

func TestRelayDeliversHeldRequestsOfAClientThatIsGone(t *testing.T) {
	relay, connect := relayed(t)
	client, server := connect()
	deliver := relay.HoldOpenRequests()
	must(io.WriteString(client, "late"))
	client.Close()

	other, otherServer := connect()
	must(io.WriteString(other, "x"))
	must(io.ReadFull(otherServer, make([]byte, 1)))
	_ = server.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
	if count, _ := server.Read(make([]byte, 4)); count > 0 {
		t.Fatal("the request was not held")
	}

	deliver()
	_ = server.SetReadDeadline(time.Time{})
	if got := string(must(io.ReadAll(server))); got != "late" {
		t.Fatalf("got %q", got)
	}
}

func TestCutRelayClosesOpenAndNewConnections(t *testing.T) {
	relay, connect := relayed(t)
	client, server := connect()
	relay.Cut(true)
	refused := must(net.Dial("tcp", relay.Address()))
	defer refused.Close()
	for _, end := range []net.Conn{client, server, refused} {
		if _, err := end.Read(make([]byte, 1)); err == nil {
			t.Fatal("a connection is still open")
		}
	}
	if made := relay.Connections(); made != 1 {
		t.Fatalf("%d connections were forwarded", made)
	}
}
