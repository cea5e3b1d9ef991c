// Package interop drives the server with the clients that its users have: Go clientv3 and etcdctl.
//
// ORRERY_BIN names the server under test, ENDPOINTS a running member instead of one that the tests
// start, ETCDCTL the etcdctl to use, ETCD the etcd to compare with. A real etcd passes the same tests.
package interop

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	patience = members.Patience
	// The deadline of all requests of a test.
	testDeadline = 5 * time.Minute
	poll         = 10 * time.Millisecond
	// The seconds of a lease that outlasts its test without a renewal.
	longTTL = 600
	// The seconds of a lease that must outlive its TTL by renewals. It survives a pause of 8 s, which is longer than
	// members wait for a request.
	renewedTTL = 12
)

func TestMain(m *testing.M) {
	// The default of etcdctl and of Orrery's commands is two seconds.
	os.Setenv("ETCDCTL_DIAL_TIMEOUT", patience.String())
	m.Run()
}

// cluster is a set of server processes on loopback. They end with the test.
type cluster struct {
	*members.Cluster
	t *testing.T
}

func startCluster(t *testing.T, size int, flags ...string) *cluster {
	t.Helper()
	binary := os.Getenv("ORRERY_BIN")
	if binary == "" {
		t.Fatal("ORRERY_BIN names no server")
	}
	return startClusterOf(t, binary, size, flags...)
}

func startClusterOf(t *testing.T, binary string, size int, flags ...string) *cluster {
	t.Helper()
	c := prepareCluster(t, binary, "http", size)
	check(t, c.Start(flags...))
	return c
}

// prepareCluster is a cluster of which no member runs yet.
func prepareCluster(t *testing.T, binary, scheme string, size int) *cluster {
	t.Helper()
	prepared, err := members.Prepare(binary, t.TempDir(), scheme, size)
	check(t, err)
	c := &cluster{prepared, t}
	t.Cleanup(c.end)
	return c
}

// restart starts a member that was killed, and waits until it serves.
func (c *cluster) restart(at int) {
	c.t.Helper()
	check(c.t, c.Members[at].Start())
	check(c.t, c.Members[at].Ready())
}

func (c *cluster) end() {
	if c.t.Failed() {
		for _, m := range c.Members {
			c.t.Logf("%s ends with:\n%s", m.Name, m.LogEnd(15))
		}
	}
	c.End()
}

// leader is the member that leads, once one does.
func (c *cluster) leader() int {
	c.t.Helper()
	found, err := c.Leader(deadline(c.t))
	check(c.t, err)
	return found
}

// oneMember is where to find a single member: ENDPOINTS, or a new one.
func oneMember(t *testing.T) []string {
	t.Helper()
	if running := os.Getenv("ENDPOINTS"); running != "" {
		return strings.Split(running, ",")
	}
	return startCluster(t, 1).Endpoints()
}

func newClient(t *testing.T, endpoints ...string) *clientv3.Client {
	t.Helper()
	return newClientWith(t, clientv3.Config{Endpoints: endpoints})
}

func newClientWith(t *testing.T, config clientv3.Config) *clientv3.Client {
	t.Helper()
	// It also limits the login.
	config.DialTimeout = patience
	client, err := clientv3.New(config)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func deadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), testDeadline)
	t.Cleanup(cancel)
	return ctx
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(t *testing.T, what string, got, want any) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// eventually is the one way in which these tests wait for a condition.
func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	succeeds(t, what, func() error {
		if holds() {
			return nil
		}
		return errors.New("it does not hold")
	})
}

// succeeds is eventually for an attempt that can say what is wrong. The pause grows with the wait.
func succeeds(t *testing.T, what string, attempt func() error) {
	t.Helper()
	for start := time.Now(); ; time.Sleep(min(max(time.Since(start)/20, poll), 20*poll)) {
		err := attempt()
		if err == nil {
			return
		}
		if time.Since(start) > patience {
			t.Fatalf("not in %v: %s: %v", patience, what, err)
		}
	}
}

// logs waits for a line with these words, and returns the log up to the end of that line. A member writes its log
// in the background, so later lines may be missing.
func logs(t *testing.T, m *members.Member, words string) (log string) {
	t.Helper()
	eventually(t, m.Name+" logs: "+words, func() bool {
		before, after, isFound := strings.Cut(string(must(os.ReadFile(m.Log))), words)
		rest, _, isComplete := strings.Cut(after, "\n")
		log = before + words + rest
		return isFound && isComplete
	})
	return log
}

// finalLog stops a member, and returns all that it has logged.
func finalLog(m *members.Member) string {
	m.Process.Stop()
	return string(must(os.ReadFile(m.Log)))
}

// putExpiring writes a key with a lease of two seconds. It takes another lease if one ends before the put.
func putExpiring(t *testing.T, client *clientv3.Client, key string) (lease clientv3.LeaseID) {
	t.Helper()
	var err error
	eventually(t, "a put within the TTL", func() bool {
		lease = must(client.Grant(deadline(t), 2)).ID
		_, err = client.Put(deadline(t), key, "1", clientv3.WithLease(lease))
		return !errors.Is(err, rpctypes.ErrLeaseNotFound)
	})
	check(t, err)
	return lease
}

// goList is what the go command knows of modules.
func goList(arguments ...string) (string, error) {
	output, err := exec.Command("go", append([]string{"list"}, arguments...)...).Output()
	return string(output), err
}

// run is a program that must end well; its output is returned.
func run(t *testing.T, binary string, arguments ...string) string {
	t.Helper()
	output, err := exec.Command(binary, arguments...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", binary, strings.Join(arguments, " "), err, output)
	}
	return string(output)
}

func orrery(t *testing.T) string { return binaryOf(t, "ORRERY_BIN") }

func etcd(t *testing.T) string { return binaryOf(t, "ETCD") }

// etcdMinor is the 7 of the etcd 3.7 that ETCD names. The tests of connected clusters run with older ones, too.
var etcdMinor = sync.OnceValue(func() (minor int) {
	must(fmt.Sscanf(string(must(exec.Command(os.Getenv("ETCD"), "--version").Output())), "etcd Version: 3.%d", &minor))
	return minor
})

func binaryOf(t *testing.T, variable string) string {
	t.Helper()
	binary := os.Getenv(variable)
	if binary == "" {
		t.Skip(fmt.Sprint(variable, " names no binary"))
	}
	return binary
}
