package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Round robin sends at least one of this many consecutive calls to each member.
const rounds = 4

// movesAwayFrom checks that a client with all endpoints continues on the other members.
func (c *cluster) movesAwayFrom(member int) {
	client, healthy, id := c.connect(leader, follower, other), c.connect(other), c.memberID(member)
	var watches, cancelled []clientv3.WatchChan
	// Some of these resume at the isolated member first.
	for range rounds {
		watches = append(watches, watchAt(c.ctx, client, id))
		if member == leader {
			// On a busy machine, the election may take long enough to end watches that require a leader.
			continue
		}
		// With a token, a watch that requires a leader is not redirected; see docs/reference/clients.md.
		if watch := watchAt(clientv3.WithRequireLeader(c.ctx), client, id); c.user == "" {
			watches = append(watches, watch)
		} else {
			cancelled = append(cancelled, watch)
		}
	}
	renewals := keepAliveAt(c.ctx, client, id)
	c.expectDelivery(healthy, slices.Concat(watches, cancelled)...)

	stopWriters := c.startWriters(client)
	network("isolate", member)
	// Delivery also shows that the member has noticed its isolation. No later request may fail.
	c.expectDelivery(healthy, watches...)
	acknowledged := stopWriters()
	acknowledged = append(acknowledged, c.callEachMethod(client)...)
	for nextRenewal(renewals).MemberId == id {
	}
	for _, watch := range cancelled {
		expectNoLeader(watch)
	}
	// A new client must be able to log in, although its first endpoint is isolated.
	must(c.connect(member, other).Get(c.ctx, watchedKey))

	// Healing delivers the writes that the member had forwarded.
	network("heal", member)
	c.expectDelivery(healthy, watches...)
	for must(client.Put(c.newDeadline(), "rejoined", "")).Header.MemberId != id {
	}
	c.expectWrittenOnce(healthy, acknowledged)
}

// startWriters keeps puts in flight. These may fail, because a member cannot redirect a write that it has proposed.
func (c *cluster) startWriters(client *clientv3.Client) (stop func() (acknowledged []string)) {
	ctx, cancel := context.WithCancel(c.ctx)
	var started, writers sync.WaitGroup
	var keys [8][]string
	for writer := range keys {
		started.Add(1)
		writers.Go(func() {
			for n := 0; n == 0 || n < 1000 && ctx.Err() == nil; n++ {
				key := fmt.Sprintf("once/%d/%d", writer, n)
				if _, err := client.Put(ctx, key, ""); err == nil {
					keys[writer] = append(keys[writer], key)
				}
				if n == 0 {
					started.Done()
				}
			}
		})
	}
	started.Wait()
	return func() (acknowledged []string) {
		// Cancelling at once would hide the retry of a write that was wrongly redirected.
		time.Sleep(time.Second)
		cancel()
		writers.Wait()
		for _, written := range keys {
			acknowledged = append(acknowledged, written...)
		}
		return acknowledged
	}
}

// callEachMethod requires that each kind of call is redirected and succeeds. It returns the keys that it has written.
func (c *cluster) callEachMethod(client *clientv3.Client) (keys []string) {
	newKey := func() string {
		keys = append(keys, fmt.Sprint("once/call/", len(keys)))
		return keys[len(keys)-1]
	}
	// A client of its own does not advance the round robin.
	healthy := c.connect(other)
	newLease := func() clientv3.LeaseID { return must(healthy.Grant(c.ctx, 600)).ID }
	for name, call := range map[string]func(){
		"put":          func() { must(client.Put(c.newDeadline(), newKey(), "")) },
		"txn":          func() { must(client.Txn(c.newDeadline()).Then(clientv3.OpPut(newKey(), "")).Commit()) },
		"get":          func() { must(client.Get(c.newDeadline(), watchedKey)) },
		"delete":       func() { must(client.Delete(c.newDeadline(), "absent")) },
		"grant":        func() { must(client.Grant(c.newDeadline(), 600)) },
		"time to live": func() { require(must(client.TimeToLive(c.newDeadline(), newLease())).TTL > 0, "the lease is unknown") },
		"revoke":       func() { must(client.Revoke(c.newDeadline(), newLease())) },
	} {
		for calls, before := 0, c.redirects.Load(); c.redirects.Load() == before; calls++ {
			require(calls < 10*rounds, "no %s was redirected", name)
			call()
		}
	}
	for range rounds {
		must(client.KeepAliveOnce(c.newDeadline(), newLease()))
	}
	return keys
}

// sharesDeadline checks that many calls under one context are not mistaken for retries of a client with one endpoint.
func (c *cluster) sharesDeadline() {
	client := c.connect(leader, follower, other)
	watch := watchAt(c.ctx, client, c.memberID(follower))
	network("isolate", follower)
	c.expectDelivery(c.connect(other), watch)
	for n := 0; c.redirects.Load() < 30; n++ {
		must(client.Put(c.ctx, fmt.Sprint("key/", n), ""))
	}
}

// expectWrittenOnce requires that no key was written twice, and that the acknowledged ones exist.
func (c *cluster) expectWrittenOnce(client *clientv3.Client, acknowledged []string) {
	exists := map[string]bool{}
	for _, kv := range must(client.Get(c.ctx, "once/", clientv3.WithPrefix())).Kvs {
		require(kv.Version == 1, "%s was written %d times", kv.Key, kv.Version)
		exists[string(kv.Key)] = true
	}
	for _, key := range acknowledged {
		require(exists[key], "%s is lost", key)
	}
}

// survivesElection checks that the client of one follower sees no error when the leader is replaced.
func (c *cluster) survivesElection() {
	client, id := c.connect(follower), c.memberID(follower)
	watch, renewals := watchAt(c.ctx, client, id), keepAliveAt(c.ctx, client, id)
	network("isolate", leader)
	var requests sync.WaitGroup
	var keys []string
	// Requests arrive in every phase of the election.
	for n := range 20 {
		key := fmt.Sprint("once/", n)
		keys = append(keys, key)
		requests.Go(func() { must(client.Put(c.ctx, key, "")) })
		requests.Go(func() { must(client.Get(c.ctx, key)) })
		time.Sleep(50 * time.Millisecond)
	}
	requests.Wait()
	network("heal", leader)
	c.expectDelivery(client, watch)
	nextRenewal(renewals)
	c.expectWrittenOnce(client, keys)
}

// learnsOfIsolation checks that the client of one isolated member sees what it would with etcd.
func (c *cluster) learnsOfIsolation() {
	client, id := c.connect(follower), c.memberID(follower)
	requiringLeader := clientv3.WithRequireLeader(c.ctx)
	watch, leaderWatch := watchAt(c.ctx, client, id), watchAt(requiringLeader, client, id)
	network("isolate", follower)
	expectNoLeader(leaderWatch)
	must(client.Get(c.ctx, watchedKey, clientv3.WithSerializable()))
	// These calls log in again, which needs a quorum.
	if c.user == "" {
		expectNoLeader(clientv3.NewWatcher(client).Watch(requiringLeader, watchedKey))
		must(client.Status(c.ctx, c.endpoints[follower]))
	}
	network("heal", follower)
	c.expectDelivery(c.connect(other), watch)
}

// survivesCompaction checks that the client of one member keeps its watches if the cluster compacts during the fault.
func (c *cluster) survivesCompaction() {
	client, healthy, id := c.connect(follower), c.connect(other), c.memberID(follower)
	bystander := c.connect(follower)
	var watches []clientv3.WatchChan
	for range 2 * rounds {
		watches = append(watches, withoutProgress(watchAt(c.ctx, client, id)))
	}
	network("isolate", follower)
	for c.redirects.Load() < rounds {
		ctx, cancel := context.WithTimeout(c.ctx, time.Second)
		_, err := client.Get(ctx, watchedKey)
		cancel()
		require(err != nil, "the isolated member has served a read")
	}
	missed := must(healthy.Put(c.ctx, watchedKey, "")).Header.Revision
	for range 2 {
		must(healthy.Compact(c.ctx, must(healthy.Put(c.ctx, "other", "")).Header.Revision))
	}
	network("heal", follower)
	expectEvent(missed, watches)
	c.expectDelivery(healthy, watches...)
	response := <-bystander.Watch(c.ctx, watchedKey, clientv3.WithRev(missed))
	require(response.CompactRevision > missed, "another client has read compacted history")
}

// isHeld checks that a member with --client-redirection=false keeps its requests and streams.
func (c *cluster) isHeld() {
	client, single, id := c.connect(leader, follower, other), c.connect(follower), c.memberID(follower)
	watch, leaderWatch := watchAt(c.ctx, client, id), watchAt(clientv3.WithRequireLeader(c.ctx), client, id)
	network("isolate", follower)
	must(c.connect(other).Put(c.ctx, watchedKey, ""))
	expectNoLeader(leaderWatch)
	for _, operation := range []clientv3.Op{clientv3.OpGet("held"), clientv3.OpPut("held", "")} {
		ctx, cancel := context.WithTimeout(c.ctx, time.Second)
		_, err := single.Do(ctx, operation)
		cancel()
		require(err != nil, "the isolated member has served a request")
	}
	require(c.redirects.Load() == 0, "%d requests were redirected", c.redirects.Load())
	network("heal", follower)
	response := <-watch
	require(len(response.Events) == 1 && response.Header.MemberId == id, "the watch has moved or ended: %v", response.Err())
}
