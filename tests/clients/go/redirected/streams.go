package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	watchedKey = "watched"
	// A lease must survive a busy machine, but the test waits a third of this for a renewal.
	leaseSeconds = 24
)

func (c *cluster) memberID(member int) uint64 {
	return must(c.connect(member).Get(c.ctx, watchedKey)).Header.MemberId
}

// watchAt opens streams until round robin selects the member with this ID.
func watchAt(ctx context.Context, client *clientv3.Client, id uint64) clientv3.WatchChan {
	for {
		watcher := clientv3.NewWatcher(client)
		responses := watcher.Watch(ctx, watchedKey, clientv3.WithRev(1), clientv3.WithCreatedNotify())
		created := <-responses
		// A busy machine can cause an election.
		require(created.Created || isNoLeader(created.Err()), "no watch was created: %v", created.Err())
		if created.Created && created.Header.MemberId == id {
			return responses
		}
		watcher.Close()
	}
}

// withoutProgress drops the progress notifications that precede a redirection after a compaction.
func withoutProgress(watch clientv3.WatchChan) clientv3.WatchChan {
	others := make(chan clientv3.WatchResponse)
	go func() {
		defer close(others)
		for response := range watch {
			if !response.IsProgressNotify() {
				others <- response
			}
		}
	}()
	return others
}

// keepAliveAt renews a new lease through the member with this ID.
func keepAliveAt(ctx context.Context, client *clientv3.Client, id uint64) <-chan *clientv3.LeaseKeepAliveResponse {
	lease := must(client.Grant(ctx, leaseSeconds)).ID
	for {
		lessor := clientv3.NewLease(client)
		responses := must(lessor.KeepAlive(ctx, lease))
		if nextRenewal(responses).MemberId == id {
			return responses
		}
		lessor.Close()
	}
}

func nextRenewal(responses <-chan *clientv3.LeaseKeepAliveResponse) *clientv3.LeaseKeepAliveResponse {
	response := <-responses
	require(response != nil, "the lease is lost")
	return response
}

// expectDelivery writes the watched key, and requires that this is the next event of every watch.
func (c *cluster) expectDelivery(writer *clientv3.Client, watches ...clientv3.WatchChan) {
	expectEvent(must(writer.Put(c.ctx, watchedKey, "")).Header.Revision, watches)
}

// expectEvent requires that the next response of every watch is the event of this revision.
func expectEvent(revision int64, watches []clientv3.WatchChan) {
	for at, watch := range watches {
		response := <-watch
		require(len(response.Events) == 1 && response.Events[0].Kv.ModRevision == revision,
			"watch %d: got %v and error %v, want revision %d", at, response.Events, response.Err(), revision)
	}
}

// isNoLeader compares the text, because the error's package differs between releases.
func isNoLeader(err error) bool { return err != nil && err.Error() == "etcdserver: no leader" }

func expectNoLeader(watch clientv3.WatchChan) {
	response := <-watch
	err := response.Err()
	require(isNoLeader(err), "the watch ended with %v, want no leader", err)
}
