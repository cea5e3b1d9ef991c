package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	requestInterval = 20 * time.Millisecond
	// The number of watches, and of leases. Each has its own stream.
	streams      = 12
	leaseSeconds = 10
	key          = "measured"
	// The time that watches get to deliver the last put. It exceeds the target for their lag.
	drainTime = 2 * time.Second
)

// workload is the measured client.
type workload struct {
	client *clientv3.Client
	// epoch is the origin of the times in history.
	epoch  time.Time
	leases []lease

	mutex   sync.Mutex
	history history
}

type lease struct {
	id clientv3.LeaseID
	// abandoned is closed when the client stops renewing the lease.
	abandoned chan struct{}
}

// measure runs the workload while fault runs. It heals the cluster only after all requests have ended.
func measure(c *cluster, client *clientv3.Client, fault func()) result {
	w := &workload{client: client, epoch: time.Now()}
	streaming, endStreams := context.WithCancel(context.Background())
	defer endStreams()
	put := func(ctx context.Context) (*clientv3.PutResponse, error) { return client.Put(ctx, key, "") }
	before := retry(put).Header
	// Round robin spreads the streams evenly once the client has connected to all members.
	time.Sleep(500 * time.Millisecond)
	w.startWatches(streaming, before.Revision)
	w.startLeases(streaming)

	requesting, endRequests := context.WithCancel(context.Background())
	delay := make(chan time.Duration)
	w.record(func(h *history, now time.Duration) { h.start = now })
	go func() { delay <- atRate(requesting, requestInterval, func(int) { w.request() }) }()
	fault()
	endRequests()
	w.record(func(h *history, now time.Duration) { h.end = now })
	drained := time.After(drainTime)
	clientDelay := <-delay
	<-drained

	var r result
	w.record(func(h *history, now time.Duration) { r = h.summarize(now) })
	c.heal()
	r.clientDelay, r.lostLeases = clientDelay, w.lostLeases()
	r.newTerms = retry(put).Header.RaftTerm - before.RaftTerm
	return r
}

func (w *workload) record(change func(h *history, now time.Duration)) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	change(&w.history, time.Since(w.epoch))
}

func (w *workload) request() {
	r, operation := request{kind: "get", start: time.Since(w.epoch)}, clientv3.OpGet(key)
	if rand.N(2) == 0 {
		r.kind, operation = "put", clientv3.OpPut(key, randomValue(256))
	}
	var response clientv3.OpResponse
	response, r.wasRedirected, r.err = send(w.client, operation)
	if put := response.Put(); put != nil {
		r.revision = put.Header.Revision
	}
	w.record(func(h *history, now time.Duration) {
		r.end = now
		h.requests = append(h.requests, r)
	})
}

// send makes one request, and leaves all retries to the client library.
func send(client *clientv3.Client, operation clientv3.Op) (response clientv3.OpResponse, wasRedirected bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	response, err = client.Do(context.WithValue(ctx, redirectedKey{}, &wasRedirected), operation)
	return response, wasRedirected, err
}

// startWatches opens watches, of which every second requires a leader. A cancelled watch is opened again.
func (w *workload) startWatches(ctx context.Context, revision int64) {
	w.history.watches = make([][]event, streams)
	for n := range streams {
		ctx, revision, watcher := ctx, revision, clientv3.NewWatcher(w.client)
		if n%2 == 0 {
			ctx = clientv3.WithRequireLeader(ctx)
		}
		open := func() clientv3.WatchChan { return watcher.Watch(ctx, key, clientv3.WithRev(revision+1)) }
		timeout := time.AfterFunc(setupTimeout, func() { check(fmt.Errorf("no watch within %v", setupTimeout)) })
		responses := open()
		timeout.Stop()
		go func() {
			for ; ; responses = open() {
				for response := range responses {
					for _, e := range response.Events {
						revision = e.Kv.ModRevision
						w.record(func(h *history, now time.Duration) { h.watches[n] = append(h.watches[n], event{revision, now}) })
					}
				}
				if !sleep(ctx, retryPause) {
					return
				}
				w.record(func(h *history, _ time.Duration) { h.cancelledWatches++ })
			}
		}()
	}
}

func (w *workload) startLeases(ctx context.Context) {
	for range streams {
		granted := retry(func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
			return w.client.Grant(ctx, leaseSeconds)
		})
		w.leases = append(w.leases, lease{granted.ID, make(chan struct{})})
	}
	for _, l := range w.leases {
		lessor := clientv3.NewLease(w.client)
		context.AfterFunc(ctx, func() { lessor.Close() })
		responses := must(lessor.KeepAlive(ctx, l.id))
		// Until the first response, the client abandons a lease sooner than its TTL.
		select {
		case <-responses:
		case <-time.After(500 * time.Millisecond):
		}
		go func() {
			defer close(l.abandoned)
			for range responses {
			}
		}()
	}
}

// lostLeases counts the leases that have expired at the client or at the server.
func (w *workload) lostLeases() (count int) {
	for _, l := range w.leases {
		select {
		case <-l.abandoned:
			count++
		default:
			if retry(func(ctx context.Context) (*clientv3.LeaseTimeToLiveResponse, error) {
				return w.client.TimeToLive(ctx, l.id)
			}).TTL < 0 {
				count++
			}
		}
	}
	return count
}
