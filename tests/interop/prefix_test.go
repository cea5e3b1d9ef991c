package interop

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// under is all that a store has under the prefix that these tests move.
func under(t *testing.T, client *clientv3.Client) string {
	return fmt.Sprint(must(client.Get(deadline(t), "kind/", clientv3.WithPrefix())).Kvs)
}

func fails(t *testing.T, err error, words string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), words) {
		t.Fatalf("%v, and not %q", err, words)
	}
}

// nextOf is the next response of a watch: its events, or the revision of its progress.
func nextOf(t *testing.T, watch clientv3.WatchChan) string {
	t.Helper()
	response := <-watch
	check(t, response.Err())
	if response.IsProgressNotify() {
		return fmt.Sprint("at ", response.Header.Revision)
	}
	var events []string
	for _, event := range response.Events {
		events = append(events, fmt.Sprintf("%s %s=%s", event.Type, event.Kv.Key, event.Kv.Value))
	}
	return strings.Join(events, ", ")
}

func TestAPrefixMovesByItselfAndBack(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 3, steady)
	there, ctx := newClient(t, old.Endpoints()...), deadline(t)
	put := func(at *clientv3.Client, key, value string, options ...clientv3.OpOption) int64 {
		return must(at.Put(ctx, key, value, options...)).Header.Revision
	}
	for _, key := range []string{"kind/changed", "other/a", "kind/deleted", "kind/kept", "other/b"} {
		put(there, key, "0")
	}
	w.refuses("omit the last slash", "connect", "--standby", "--prefix=/registry/events/", sourceAt(old.Endpoints()...))
	w.standBy(sourceAt(old.Endpoints()...), "--prefix=kind/")
	w.refuses("with another prefix", "connect", "--standby", sourceAt(old.Endpoints()...))
	here := newClient(t, w.Endpoints()[1])
	expect(t, "the copy", under(t, here), under(t, there))
	_, err := here.Get(ctx, "", clientv3.WithPrefix())
	fails(t, err, "a request cannot name both")

	// Both are on one stream.
	kind := here.Watch(ctx, "kind/", clientv3.WithPrefix(), clientv3.WithRev(7))
	other := here.Watch(ctx, "other/", clientv3.WithPrefix(), clientv3.WithRev(7))
	put(here, "other/a", "1")
	put(here, "kind/changed", "1")
	cutover := put(there, "other/b", "1")
	expect(t, "the kind's event", nextOf(t, kind), "PUT kind/changed=1")
	for seen := ""; !strings.Contains(seen, "other/b=1"); {
		seen = nextOf(t, other)
	}
	w.order("cutover", "--quiet-for=0s")

	// The source is spared, and each side counts by itself.
	stale := under(t, there)
	var ours int64
	for range 300 {
		ours = put(here, "kind/changed", "2")
	}
	expect(t, "our revision", ours, cutover+300)
	expect(t, "the source's", put(here, "other/a", "2"), cutover+1)
	expect(t, "what the source has", under(t, there), stale)
	expect(t, "the other's event", nextOf(t, other), "PUT other/a=2")
	for events := 0; events < 300; {
		events += strings.Count(nextOf(t, kind), "PUT kind/changed=2")
	}
	check(t, here.RequestProgress(ctx))
	expect(t, "the kind's progress", nextOf(t, kind), fmt.Sprint("at ", ours))
	expect(t, "the other's", nextOf(t, other), fmt.Sprint("at ", cutover+1))
	must(here.Delete(ctx, "kind/deleted"))
	nextOf(t, kind)
	lease := must(here.Grant(ctx, 1000)).ID
	ours = put(here, "kind/new", "2", clientv3.WithLease(lease))
	nextOf(t, kind)

	plan := w.order("rollback", "--dry-run").Steps[0]
	expect(t, "the plan", plan, "Raise the revision of old by 301 writes.")
	w.order("rollback")
	expect(t, "the keys on both sides", under(t, here), under(t, there))
	expect(t, "what was written again", nextOf(t, kind), "PUT kind/changed=2, PUT kind/new=2")
	back := must(there.Get(ctx, "kind/", clientv3.WithPrefix())).Kvs
	expect(t, "keys", len(back), 3)
	expect(t, "a changed key is beyond our revisions", back[0].ModRevision > ours, true)
	expect(t, "a key that was kept", back[1].ModRevision, int64(5))
	expect(t, "the lease", back[2].Lease, int64(lease))
	expect(t, "all keys there", must(there.Get(ctx, "", clientv3.WithPrefix())).Count, int64(5))
	last := put(here, "kind/changed", "3")
	expect(t, "the next event", nextOf(t, kind), "PUT kind/changed=3")
	w.until("compared", func(r members.Report) bool { return r.Standby.ComparedRevision >= last })
}

func TestLeasesAndCompactionsReachBothSidesOfAPrefix(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	w.standBy(sourceAt(old.Endpoints()...), "--prefix=kind/")
	w.order("cutover", "--quiet-for=0s")
	here, there, ctx := newClient(t, w.Endpoints()...), newClient(t, old.Endpoints()...), deadline(t)
	count := func() int64 { return must(here.Get(ctx, "kind/held")).Count + must(there.Get(ctx, "held")).Count }
	lease := must(here.Grant(ctx, renewedTTL)).ID
	must(here.KeepAlive(ctx, lease))
	first := must(here.Put(ctx, "kind/held", "v", clientv3.WithLease(lease))).Header.Revision
	must(here.Put(ctx, "held", "v", clientv3.WithLease(lease)))
	must(here.Put(ctx, "brief", "v", clientv3.WithLease(must(there.Grant(ctx, renewedTTL+2)).ID)))
	eventually(t, "a longer lease ends", func() bool { return must(here.Get(ctx, "brief")).Count == 0 })
	expect(t, "keys of a lease that is held", count(), int64(2))
	must(here.Revoke(ctx, lease))
	expect(t, "once it is revoked", count(), int64(0))
	_, err := here.Put(ctx, "held", "v", clientv3.WithLease(lease))
	fails(t, err, "lease not found")

	// As an API server does it.
	eventually(t, "a compaction here", func() bool {
		must(here.Compact(ctx, must(here.Put(ctx, "compact_rev_key", "1")).Header.Revision, clientv3.WithCompactPhysical()))
		_, err := here.Get(ctx, "kind/held", clientv3.WithRev(first))
		return err == rpctypes.ErrCompacted
	})
	must(here.Put(ctx, "other", "v"))
	w.refuses("clients write other keys of old through this cluster", "delete", "-y")
	w.order("delete", "-y", "--force")
	expect(t, "its keys", etcdctl(t, w.Endpoints(), "", "get", "", "--prefix"), "compact_rev_key\n0\n")
}

func TestALeaseListsItsKeysOnBothSidesOfAPrefix(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	there, ctx := newClient(t, old.Endpoints()...), deadline(t)
	lease := must(there.Grant(ctx, 1000)).ID
	for _, key := range []string{"other", "kind/deleted", "kind/kept"} {
		must(there.Put(ctx, key, "v", clientv3.WithLease(lease)))
	}
	w.standBy(sourceAt(old.Endpoints()...), "--prefix=kind/")
	here := newClient(t, w.Endpoints()...)
	keys := func() string {
		listed := must(here.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())).Keys
		slices.SortFunc(listed, bytes.Compare)
		return fmt.Sprintf("%s", listed)
	}
	expect(t, "on the standby", keys(), "[kind/deleted kind/kept other]")
	w.order("cutover", "--quiet-for=0s")
	must(here.Delete(ctx, "kind/deleted"))
	must(here.Put(ctx, "kind/new", "v", clientv3.WithLease(lease)))
	expect(t, "after the cutover", keys(), "[kind/kept kind/new other]")
	w.order("rollback")
	must(there.Put(ctx, "kind/direct", "v", clientv3.WithLease(lease)))
	expect(t, "at once after a write at the source", keys(), "[kind/direct kind/kept kind/new other]")
}

func TestTheSourcesUsersDecideOnBothSidesOfAPrefix(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1, "--bcrypt-cost=4")
	for _, line := range []string{
		"user add root:r", "user grant-role root root", "user add reader:secret", "role add readers",
		"role grant-permission readers read a c", "user grant-role reader readers", "put b 1", "auth enable",
	} {
		etcdctl(t, old.Endpoints(), "", strings.Fields(line)...)
	}
	// The answer may come when the users of the source are in force here.
	_, _ = w.Run("connect", "-n", "old", "--standby", "--prefix=kind/", sourceAt(old.Endpoints()...), "--source-user=root:r")
	w.Flags = append(w.Flags, "--user=root:r")
	w.until("a standby", hasState("Standby"))
	w.order("cutover", "--quiet-for=0s")
	as := func(user, password string) *clientv3.Client {
		return newClientWith(t, clientv3.Config{Endpoints: w.Endpoints(), Username: user, Password: password})
	}
	root, reader, ctx := as("root", "r"), as("reader", "secret"), deadline(t)
	lease := must(root.Grant(ctx, 1000)).ID
	must(root.Put(ctx, "secret", "v", clientv3.WithLease(lease)))
	expect(t, "what it may read", must(reader.Get(ctx, "b")).Count, int64(1))
	revoke, list := fmt.Sprintf("lease revoke %x", lease), fmt.Sprintf("lease timetolive --keys %x", lease)
	for _, line := range []string{"get secret", "put b 2", revoke, list} {
		refused(t, w.Endpoints(), "permission denied", append(strings.Fields(line), "--user=reader:secret")...)
	}
	_, err := reader.Txn(ctx).Then(clientv3.OpGet("secret")).Commit()
	fails(t, err, "permission denied")
	watched := <-reader.Watch(ctx, "secret")
	fails(t, watched.Err(), "permission denied")
	refused(t, w.Endpoints(), "changed at the source", "user", "add", "x:y", "--user=root:r")
	etcdctl(t, old.Endpoints(), "", "user", "revoke-role", "reader", "readers", "--user=root:r")
	eventually(t, "the right is gone", func() bool { _, err := reader.Get(ctx, "b"); return err != nil })
}

func TestKillsInTheSwitchOfAPrefixLoseNoWrite(t *testing.T) {
	t.Parallel()
	old, w := startClusterOf(t, etcd(t), 3), startWatcher(t, 3)
	random := newRandom(t, 7)
	w.standBy(sourceAt(old.Endpoints()...), "--prefix=kind/")
	here, there := newClient(t, w.Endpoints()...), newClient(t, old.Endpoints()...)
	ctx, stop := context.WithCancel(deadline(t))
	var writers sync.WaitGroup
	var acknowledged sync.Map
	for prefix, client := range map[string]*clientv3.Client{"kind/a": here, "kind/b": here, "through": here, "past": there} {
		writers.Go(func() {
			var newest int64
			for n := 0; ctx.Err() == nil; n++ {
				if put, err := client.Put(ctx, fmt.Sprint(prefix, n), "v"); err == nil {
					if put.Header.Revision <= newest {
						t.Errorf("%s: revision %d after %d", prefix, put.Header.Revision, newest)
					}
					newest = put.Header.Revision
					acknowledged.Store(fmt.Sprint(prefix, n), nil)
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	t.Cleanup(func() { stop(); writers.Wait() })
	killInSwitches(w, old, random, func() {})
	stop()
	writers.Wait()
	stored := map[any]bool{}
	for _, kv := range must(there.Get(deadline(t), "", clientv3.WithPrefix(), clientv3.WithKeysOnly())).Kvs {
		stored[string(kv.Key)] = true
	}
	for key := range acknowledged.Range {
		expect(t, fmt.Sprint(key, " is at the source"), stored[key], true)
	}
	expect(t, "the keys on both sides", under(t, here), under(t, there))
}
