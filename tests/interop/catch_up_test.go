package interop

import (
	"io"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	stateMiB = 20
	// What a connection carries before it breaks. A transfer that restarts from zero never completes.
	connectionMiB = 6
	// The time for each MiB, which gives the leader several chances to purge its log.
	timePerMiB = 150 * time.Millisecond
)

// flakyListener accepts connections that are slow, and break after connectionMiB.
type flakyListener struct{ net.Listener }

type flakyConnection struct {
	net.Conn
	received int
}

func (l flakyListener) Accept() (net.Conn, error) {
	connection, err := l.Listener.Accept()
	return &flakyConnection{Conn: connection}, err
}

func (c *flakyConnection) Read(into []byte) (int, error) {
	if c.received >= connectionMiB<<20 {
		return 0, io.ErrUnexpectedEOF
	}
	count, err := c.Conn.Read(into)
	c.received += count
	time.Sleep(timePerMiB * time.Duration(count) >> 20)
	return count, err
}

func TestSnapshotTransferResumesOverAFlakyLink(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, orrery(t), "http", 3)
	follower := c.Members[2]
	listener := flakyListener{must(net.Listen("tcp", members.Loopback+":0"))}
	relay := must(members.StartRelay(follower.Peer.Address(), members.RelayOptions{Listener: listener}))
	t.Cleanup(relay.Close)
	for _, m := range c.Members {
		m.Set("--initial-cluster", strings.Replace(m.Argument("--initial-cluster"), follower.Peer.Address(), relay.Address(), 1))
	}
	follower.Set("--initial-advertise-peer-urls", "http://"+relay.Address())
	// Avoid elections: a new leader would start a new snapshot.
	check(t, c.Start("--snapshot-count=5", "--snapshot-catchup-entries=2", "--election-timeout=5000"))
	follower.Process.Stop()
	ctx, leader := deadline(t), c.Members[c.leader()]
	client := newClient(t, leader.URL())
	for number := range stateMiB {
		must(client.Put(ctx, strconv.Itoa(number), strings.Repeat("x", 1<<20)))
	}
	writeUntil := func(what string, holds func() bool) {
		eventually(t, what, func() bool { must(client.Put(ctx, "meanwhile", "")); return holds() })
	}
	// The log is purged after each such line, so the second line proves one purge.
	saved := leader.Logged("saved snapshot")
	writeUntil("a purge", func() bool { return leader.Logged("saved snapshot") >= saved+2 })

	check(t, follower.Start())
	writeUntil("the snapshot", func() bool { return follower.Logged("applied snapshot") > 0 })
	must(client.Put(ctx, "after it", ""))
	reader := newClient(t, follower.URL())
	writeUntil("the follower catches up", func() bool {
		found, err := reader.Get(ctx, "after it", clientv3.WithSerializable())
		return err == nil && found.Count == 1
	})
	follower.Process.Stop()
	expect(t, "the transfer resumed", follower.Logged("resuming interrupted snapshot transfer") > 0, true)
	expect(t, "snapshots; more mean that the entries after one were purged", follower.Logged("applied snapshot"), 1)
}
