package interop

import (
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// inParallel calls do for each number below count, 64 at a time, and fails the test on an error.
func inParallel(t *testing.T, count int, do func(int) error) {
	t.Helper()
	var next atomic.Int64
	var workers sync.WaitGroup
	for range 64 {
		workers.Go(func() {
			for at := int(next.Add(1)) - 1; at < count && !t.Failed(); at = int(next.Add(1)) - 1 {
				if err := do(at); err != nil {
					t.Errorf("number %d: %v", at, err)
				}
			}
		})
	}
	workers.Wait()
	if t.Failed() {
		t.FailNow()
	}
}

// h2 closes a connection that has too many small unread frames, which costs a client with 10,000 leases half of them
// unless the server reads its streams ahead.
//
// ORRERY_MANY is the number of leases and of watches; `make many-leases` sets it to 100,000.
func TestOneConnectionKeepsManyLeasesAndWatchesOverALeadersLoss(t *testing.T) {
	t.Run("connected to a follower", func(t *testing.T) { keepsManyLeasesAndWatches(t, false) })
	t.Run("connected to the leader", func(t *testing.T) { keepsManyLeasesAndWatches(t, true) })
}

// A client that is connected to the leader must also resume all its watches at a follower.
func keepsManyLeasesAndWatches(t *testing.T, atLeader bool) {
	count, ttl := 4000, int64(15)
	if many := os.Getenv("ORRERY_MANY"); many != "" {
		count, ttl = must(strconv.Atoi(many)), 60
	}
	c := startCluster(t, 3)
	leader := c.Members[c.leader()]
	follower := c.Members[0]
	if follower == leader {
		follower = c.Members[1]
	}
	first := follower
	if atLeader {
		first = leader
	}
	client, key := newClient(t, first.URL()), func(at int) string { return "k/" + strconv.Itoa(at) }

	var ended atomic.Int64
	leases, watches := make([]clientv3.LeaseID, count), make([]clientv3.WatchChan, count)
	inParallel(t, count, func(at int) error {
		granted, err := client.Grant(t.Context(), ttl)
		if err != nil {
			return err
		}
		renewals, err := client.KeepAlive(t.Context(), granted.ID)
		if err != nil {
			return err
		}
		go func() {
			for range renewals {
			}
			ended.Add(1)
		}()
		leases[at], watches[at] = granted.ID, client.Watch(t.Context(), key(at))
		return nil
	})

	leader.Kill()
	client.SetEndpoints(follower.URL())
	// A lease that is not renewed after the election has expired by then.
	time.Sleep(time.Duration(ttl+10) * time.Second)
	inParallel(t, count, func(at int) error {
		_, err := client.Put(t.Context(), key(at), "", clientv3.WithLease(leases[at]))
		return err
	})
	timeout := time.After(2 * time.Minute)
	for at, watch := range watches {
		select {
		case got := <-watch:
			if len(got.Events) != 1 || string(got.Events[0].Kv.Key) != key(at) {
				t.Fatalf("watch %d got %v, error %v", at, got.Events, got.Err())
			}
		case <-timeout:
			t.Fatalf("watch %d got no event", at)
		}
	}
	expect(t, "leases that the client has given up", ended.Load(), int64(0))
}
