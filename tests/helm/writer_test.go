package helm

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// writer puts a new key every 50 ms through the client service, and remembers the acknowledged ones.
type writer struct {
	*release
	client *clientv3.Client

	mutex sync.Mutex
	// acknowledged maps keys to their revisions.
	acknowledged map[string]int64
	newest       int64
	// regression is set if a write was acknowledged at an earlier revision, as by an empty cluster.
	regression error
	last       time.Time
	longestGap time.Duration
}

// connect returns a client of the service. Without credentials, it uses no TLS.
func (r *release) connect(credentials *tls.Config) *clientv3.Client {
	// gRPC's default backoff grows to two minutes while a cluster is stopped.
	reconnect := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 200 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
		MinConnectTimeout: 5 * time.Second,
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{r.service()}, TLS: credentials, Logger: zap.NewNop(),
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 2 * time.Second,
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect)},
	})
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { _ = client.Close() })
	return client
}

func (r *release) startWriter(credentials *tls.Config) *writer {
	w := &writer{release: r, client: r.connect(credentials), acknowledged: map[string]int64{}}
	go func() {
		for i := 0; r.t.Context().Err() == nil; i++ {
			w.put(fmt.Sprintf("written/%08d", i))
			time.Sleep(50 * time.Millisecond)
		}
	}()
	return w
}

func (w *writer) put(key string) {
	ctx, cancel := context.WithTimeout(w.t.Context(), 2*time.Second)
	defer cancel()
	response, err := w.client.Put(ctx, key, key)
	if err != nil {
		return
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	revision := response.Header.Revision
	if revision <= w.newest {
		w.regression = fmt.Errorf("%s has revision %d, after a write at %d", key, revision, w.newest)
	}
	if !w.last.IsZero() {
		w.longestGap = max(w.longestGap, time.Since(w.last))
	}
	w.acknowledged[key], w.newest, w.last = revision, revision, time.Now()
}

// revision is that of the last acknowledged write.
func (w *writer) revision() int64 {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.newest
}

func (w *writer) awaitWrite() {
	w.t.Helper()
	before := w.revision()
	eventually(w.t, func() error {
		if w.revision() == before {
			return errors.New("no write is acknowledged")
		}
		return nil
	})
}

// step performs an operation. Afterwards the cluster must take writes, have a ready voter for each
// replica and no other member, and have all acknowledged writes.
func (w *writer) step(description string, replicas int, operation func()) {
	w.t.Helper()
	start := time.Now()
	operation()
	eventually(w.t, func() error { return w.checkMembers(replicas) })
	w.awaitWrite()
	w.mutex.Lock()
	expected, regression, gap := maps.Clone(w.acknowledged), w.regression, w.longestGap
	w.longestGap = 0
	w.mutex.Unlock()
	if regression != nil {
		w.t.Fatalf("%s: %v", description, regression)
	}
	count := len(expected)
	eventually(w.t, func() error {
		ctx, cancel := context.WithTimeout(w.t.Context(), 10*time.Second)
		defer cancel()
		response, err := w.client.Get(ctx, "written/", clientv3.WithPrefix())
		if err != nil {
			return err
		}
		for _, kv := range response.Kvs {
			if string(kv.Value) == string(kv.Key) && expected[string(kv.Key)] == kv.ModRevision {
				delete(expected, string(kv.Key))
			}
		}
		return nil
	})
	if len(expected) > 0 {
		w.t.Fatalf("%s: lost %d of %d acknowledged writes: %v", description, len(expected), count, expected)
	}
	w.t.Logf("%s: %.0f s, %d voters, all %d writes present, longest gap between writes %.1f s",
		description, time.Since(start).Seconds(), replicas, count, gap.Seconds())
}

func (w *writer) checkMembers(replicas int) error {
	ctx, cancel := context.WithTimeout(w.t.Context(), 2*time.Second)
	defer cancel()
	list, err := w.client.MemberList(ctx)
	if err != nil {
		return err
	}
	var voters []string
	for _, member := range list.Members {
		if member.IsLearner {
			return fmt.Errorf("%s is a learner", member.Name)
		}
		voters = append(voters, member.Name)
	}
	slices.Sort(voters)
	if pods := w.pods("metadata.name"); len(voters) != replicas || !slices.Equal(voters, pods) {
		return fmt.Errorf("%d replicas, but voters %v and pods %v", replicas, voters, pods)
	}
	if ready := w.pods("status.containerStatuses[0].ready"); strings.Count(strings.Join(ready, " "), "true") != replicas {
		return fmt.Errorf("the readiness of the pods is %v", ready)
	}
	return nil
}

// memberID returns the ID of the member with this ordinal, or 0 if it is unknown.
func (w *writer) memberID(ordinal int) uint64 {
	ctx, cancel := context.WithTimeout(w.t.Context(), 2*time.Second)
	defer cancel()
	if list, err := w.client.MemberList(ctx); err == nil {
		for _, member := range list.Members {
			if member.Name == fmt.Sprintf("%s-%d", name, ordinal) {
				return member.ID
			}
		}
	}
	return 0
}
