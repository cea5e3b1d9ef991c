package interop

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// load is clients that write, read what they have written, and watch, while a test moves their store.
type load struct {
	t       *testing.T
	client  *clientv3.Client
	writing context.Context
	stop    context.CancelFunc
	ended   sync.WaitGroup

	mutex sync.Mutex
	// The keys of writes that were acknowledged, and of events, by revision.
	acknowledged, seen map[int64]string
	failures           []error
}

func startLoad(t *testing.T, endpoints []string) *load {
	ctx, stop := context.WithCancel(deadline(t))
	l := &load{t: t, client: newClient(t, endpoints...), writing: ctx, stop: stop,
		acknowledged: map[int64]string{}, seen: map[int64]string{}}
	first := must(l.client.Get(ctx, "none")).Header.Revision + 1
	events := l.client.Watch(deadline(t), "", clientv3.WithPrefix(), clientv3.WithRev(first))
	go func() {
		for response := range events {
			l.mutex.Lock()
			for _, event := range response.Events {
				// One that is lost or repeated shifts all others.
				l.seen[first+int64(len(l.seen))] = string(event.Kv.Key)
			}
			l.mutex.Unlock()
		}
	}()
	l.addWriters(4, "v")
	t.Cleanup(func() { stop(); l.ended.Wait() })
	return l
}

// addWriters adds some that write up to a hundred times a second each.
func (l *load) addWriters(count int, value string) {
	for range count {
		name := rand.Uint64()
		l.ended.Go(func() {
			for n := 0; l.writing.Err() == nil; n++ {
				l.write(fmt.Sprint("load/", name, "/", n), value)
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
}

func (l *load) write(key, value string) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	put, err := l.client.Put(ctx, key, value)
	var read *clientv3.GetResponse
	if err == nil {
		read, err = l.client.Get(ctx, key)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if put != nil {
		if other, isTaken := l.acknowledged[put.Header.Revision]; isTaken {
			l.t.Errorf("%s and %s have both been given revision %d", key, other, put.Header.Revision)
		}
		l.acknowledged[put.Header.Revision] = key
	}
	if err != nil {
		l.failures = append(l.failures, err)
	} else if read.Count != 1 {
		l.t.Errorf("%s was acknowledged, and is not read", key)
	}
}

// goesOn waits for some more writes.
func (l *load) goesOn() {
	l.t.Helper()
	count := func() int { l.mutex.Lock(); defer l.mutex.Unlock(); return len(l.acknowledged) }
	wanted := count() + 20
	eventually(l.t, "writes", func() bool { return count() >= wanted })
}

// finish expects every acknowledged write in the watch and in the store, at its revision.
func (l *load) finish() {
	l.t.Helper()
	l.stop()
	l.ended.Wait()
	all := must(l.client.Get(deadline(l.t), "load/", clientv3.WithPrefix()))
	stored := map[int64]string{}
	for _, kv := range all.Kvs {
		stored[kv.ModRevision] = string(kv.Key)
	}
	eventually(l.t, "all events", func() bool {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		return l.seen[all.Header.Revision] != ""
	})
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for revision, key := range l.acknowledged {
		if stored[revision] != key || l.seen[revision] != key {
			l.t.Fatalf("%s at %d is %q in the store and %q in the watch", key, revision, stored[revision], l.seen[revision])
		}
	}
}

func TestNoRequestFailsInASwitch(t *testing.T) {
	t.Parallel()
	old, w := startClusterOf(t, etcd(t), 3, steady), startWatcher(t, 3, steady)
	w.standBy(sourceAt(old.Endpoints()...))
	l, ctx := startLoad(t, w.Endpoints()), deadline(t)
	held := must(l.client.Grant(ctx, renewedTTL)).ID
	must(l.client.Put(ctx, "held", "v", clientv3.WithLease(held)))
	renewals := must(l.client.KeepAlive(ctx, held))
	go func() {
		for range renewals {
		}
	}()
	for range 3 {
		for _, order := range [][]string{{"cutover", "--quiet-for=0s"}, {"rollback"}} {
			l.goesOn()
			w.order(order...)
			again := w.order(order...).Steps[0]
			expect(t, again, strings.HasSuffix(again, "already accepts writes."), true)
		}
	}
	l.goesOn()
	w.refuses("clients write to old through this standby", "delete", "-y")
	l.finish()
	expect(t, "failures", fmt.Sprint(l.failures), "[]")
	expect(t, "the key of a lease that is held", must(l.client.Get(ctx, "held")).Count, int64(1))
	list := must(l.client.MemberList(ctx)).Members
	expect(t, "a member's address", strings.Contains(fmt.Sprint(w.Endpoints()), list[0].ClientURLs[0]), true)
	last := must(l.client.Put(ctx, "last", "")).Header.Revision
	w.until("compared", func(r members.Report) bool { return r.Standby.ComparedRevision >= last })
}

// Clients keep their endpoints: etcd goes to another address, and the standby takes the old one.
func TestAStandbyTakesOverTheSourcesAddress(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	w.standBy(sourceAt(old.Endpoints()...))
	l := startLoad(t, old.Endpoints())
	l.goesOn()
	etcds, ours := old.Members[0], w.Members[0]
	etcds.Kill()
	ours.Kill()
	etcds.Client, ours.Client = ours.Client, etcds.Client
	for _, c := range []*cluster{old, w.cluster} {
		c.Members[0].Set("--listen-client-urls", c.Members[0].URL())
		c.Members[0].Set("--advertise-client-urls", c.Members[0].URL())
	}
	old.restart(0)
	check(t, ours.Start())
	w.Flags[0] = "--endpoints=" + ours.URL()
	w.until("it notices", hasStatus("Offline"))
	w.standBy(sourceAt(old.Endpoints()...))
	l.goesOn()
	w.order("cutover", "--quiet-for=1s")
	etcds.Kill()
	l.goesOn()
	l.finish()
}

func TestARollbackHoldsBackClientsThatOutrunTheSource(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	const lifted = "aborted cutover or rollback"
	// Until a fence is lifted, a write precedes each piece that crosses the link. So the source stays behind, however
	// slow the machine is.
	var ahead atomic.Pointer[load]
	writeAhead := func() {
		if l := ahead.Load(); l != nil && w.Members[0].Logged(lifted) == 0 {
			l.write(fmt.Sprint("load/ahead/", rand.Uint64()), "v")
		}
	}
	link := must(members.StartRelay(old.Members[0].Client.Address(), members.RelayOptions{
		// So far away, it takes 2.5 MiB of revisions a second at most.
		Delay: 50 * time.Millisecond,
		Admit: func(net.Conn) (func(), bool) { return writeAhead, true },
	}))
	t.Cleanup(link.Close)
	w.standBy(sourceAt(link.Address()))
	w.order("cutover", "--quiet-for=0s")
	l := startLoad(t, w.Endpoints())
	ahead.Store(l)
	defer ahead.Store(nil)
	w.order("rollback")
	logs(t, w.Members[0], lifted)

	// A rollback must also end while clients write more than the link carries.
	w.order("cutover", "--quiet-for=0s")
	l.addWriters(4, strings.Repeat("v", 16<<10))
	for range 10 {
		l.goesOn()
	}
	w.order("rollback")
	l.goesOn()
	l.finish()
	expect(t, "failures", fmt.Sprint(l.failures), "[]")
}

func TestCutoverNamesWhoWritesPastIt(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	w.standBy(sourceAt(old.Endpoints()...))
	through, ctx := newClient(t, w.Endpoints()...), deadline(t)
	// Each check must begin within this time of the write that it is about.
	const quietFor = "--quiet-for=15s"
	// Neither a write through it nor the end of a lease is anybody else's.
	putExpiring(t, through, "brief")
	eventually(t, "the lease ends", func() bool { return must(through.Get(ctx, "brief")).Count == 0 })
	// Nor is a revocation through it, although a lease with that ID exists again.
	lease, raw := must(through.Grant(ctx, 1000)).ID, connectTo(t, w.Members[0])
	replaceLease := func() {
		must(through.Revoke(ctx, lease))
		must(raw.lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(lease), TTL: 1000}))
	}
	must(through.Put(ctx, "revoked", "v", clientv3.WithLease(lease)))
	replaceLease()
	expect(t, "steps", len(w.order("cutover", quietFor, "--dry-run").Steps), 4)

	// These deletions look like the revocations that follow them, which have their revisions.
	there := newClient(t, old.Endpoints()...)
	for range 10 {
		must(through.Put(ctx, "deleted", "v", clientv3.WithLease(lease)))
		must(there.Delete(ctx, "deleted"))
		replaceLease()
	}
	w.refuses("directly: 10 of its latest revisions", "cutover", quietFor)

	etcdctl(t, old.Endpoints(), "", "put", "/registry/masterleases/192.0.2.7", "v")
	// They change no key, and their answers have the stranger's revision.
	must(through.Delete(ctx, "missing"))
	replaceLease()
	w.refuses("the API server at 192.0.2.7 writes to old directly", "cutover", quietFor)
	must(through.Put(ctx, "afterwards", "v"))
	expect(t, "the state", w.order("show").Standby.State, "Standby")
}

func TestLeasesAndLargeRevisionsKeepTheSourceInStep(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	w.standBy(sourceAt(old.Endpoints()...))
	client, ctx := newClient(t, w.Endpoints()...), deadline(t)
	long, brief := must(client.Grant(ctx, 1000)).ID, must(client.Grant(ctx, renewedTTL)).ID
	for part := range 6 {
		var puts []clientv3.Op
		for n := range 100 {
			lease := clientv3.WithLease([]clientv3.LeaseID{long, brief}[n%2])
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("many/%d/%02d", part, n), "v", lease))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	w.order("cutover", "--quiet-for=0s")
	count := func() int64 { return must(client.Get(ctx, "many/", clientv3.WithPrefix())).Count }
	// 300 keys that are no neighbours go in one revision, and then 300 that are.
	eventually(t, "the brief lease ends here", func() bool { return count() == 300 })
	if left := must(client.TimeToLive(ctx, long)); left.GrantedTTL != 1000 || left.TTL > 998 || left.TTL < 800 {
		t.Fatalf("the long lease has %d of %d seconds", left.TTL, left.GrantedTTL)
	}
	must(client.Delete(ctx, "many/", clientv3.WithPrefix()))
	floor := must(client.Put(ctx, "at the floor", "v")).Header.Revision
	must(client.Compact(ctx, floor))
	w.expectInStep(old, floor)
	w.order("delete", "-y")
	must(client.Put(ctx, "alone", "v"))
}

// startDiverged cuts a source off after a cutover until a lease has ended there. It lacks one of two keys.
func startDiverged(t *testing.T, flags ...string) (*cluster, *watcher) {
	old, w := startEtcd(t), startWatcher(t, 1, flags...)
	link := startRelay(t, old.Members[0].Client.Address(), 0)
	w.standBy(sourceAt(link.Address()))
	client, there, ctx := newClient(t, w.Endpoints()...), newClient(t, old.Endpoints()...), deadline(t)
	w.order("cutover", "--quiet-for=0s")
	lease := must(client.Grant(ctx, renewedTTL)).ID
	must(client.KeepAlive(ctx, lease))
	must(client.Put(ctx, "held", "v", clientv3.WithLease(lease)))
	has := func(count int64) func() bool {
		return func() bool { return must(there.Get(ctx, "held")).Count == count }
	}
	eventually(t, "the key is there", has(1))
	link.Cut(true)
	must(client.Put(ctx, "meanwhile", "v"))
	eventually(t, "the lease ends there", has(0))
	link.Cut(false)
	w.until("out of step", hasState("Diverged"))
	// After a slow comparison the next is postponed, for longer than the lease would last in a restored source.
	deliver := link.Hold()
	time.Sleep(2 * time.Second)
	deliver()
	time.Sleep(time.Second)
	return old, w
}

func TestASourceThatIsDivergedIsBuiltAnewByAProgram(t *testing.T) {
	t.Parallel()
	// It fails once. Then it hands the snapshot to this test, which has the member's process, and waits for that.
	dir := t.TempDir()
	program := filepath.Join(dir, "rebuild")
	check(t, os.WriteFile(program, []byte(`#!/bin/sh
cd "$(dirname "$0")"
mkdir tried 2>/dev/null && { echo "no way to $ORRERY_SOURCE_ENDPOINTS" >&2; exit 3; }
cp "$1" part && mv part ours.db
for n in $(seq 3000); do [ -e ours.db ] || exit 0; sleep 0.1; done
`), 0o700))
	old, w := startDiverged(t, "--rebuild-source-with="+program)
	w.until("it has failed", func(r members.Report) bool {
		return strings.Contains(fmt.Sprint(r.Blockers), "has failed: exit status: 3: no way to http://127.0.0.1:")
	})
	saved := filepath.Join(dir, "ours.db")
	eventually(t, "the second attempt", func() bool { _, err := os.Stat(saved); return err == nil })
	w.until("the state says so", hasState("Rebuilding"))
	rebuild(t, old, w, saved)
	expect(t, "snapshots that are left", len(must(filepath.Glob(w.Members[0].Argument("--data-dir")+"/member/snapshots/*/*.db"))), 0)
}

func TestASourceThatIsDivergedIsTakenUpAgainOnceRestored(t *testing.T) {
	t.Parallel()
	old, w := startDiverged(t)
	w.refuses("restore its members from a snapshot", "rollback")
	saved := filepath.Join(t.TempDir(), "ours.db")
	readyForEtcd(t, w.Endpoints())
	etcdctl(t, w.Endpoints(), "", "snapshot", "save", saved)
	rebuild(t, old, w, saved)
}

// rebuild restores a source from a file, which it removes, and rolls back to it.
func rebuild(t *testing.T, old *cluster, w *watcher, saved string) {
	client, there, ctx, m := newClient(t, w.Endpoints()...), newClient(t, old.Endpoints()...), deadline(t), old.Members[0]
	m.Kill()
	check(t, os.RemoveAll(m.Argument("--data-dir")))
	must(client.Put(ctx, "later", "v"))
	m.Set("--initial-cluster-token", "another")
	run(t, etcdutl(t), append([]string{"snapshot", "restore", saved}, founding(m)...)...)
	check(t, os.Remove(saved))
	old.restart(0)
	w.until("in step", hasState("Moved"))
	w.order("rollback")
	expect(t, "keys there", must(there.Get(ctx, "", clientv3.WithPrefix())).Count, int64(3))
}

// A write that is on its way to the source when writes change sides is not acknowledged.
func TestAWriteThatMissesTheFenceIsNotLost(t *testing.T) {
	t.Parallel()
	expect(t, "it is lost", losesALateWrite(t, ""), false)
	expect(t, "by a server that is broken on purpose", losesALateWrite(t, "passed-unconfirmed=return"), true)
}

func losesALateWrite(t *testing.T, failpoints string) bool {
	old, w := startEtcd(t), startBrokenWatcher(t, 3, failpoints, steady)
	const value = "the value of the late write"
	link, hasWrite := startTap(t, old.Members[0].Client.Address(), value)
	w.standBy(sourceAt(link.Address()))
	follower := w.Members[(w.leader()+1)%3]
	late, ctx := newClient(t, follower.URL()), deadline(t)
	must(late.Put(ctx, "first", "v"))
	// From now on the leader has another way to the source, and the write is held on the old one.
	deliver := link.Hold()
	outcome := make(chan error)
	go func() { _, err := late.Put(ctx, "late", value); outcome <- err }()
	eventually(t, "the write is on its way", hasWrite)
	w.order("connect", sourceAt(old.Endpoints()...))
	w.order("cutover", "--quiet-for=0s")
	deliver()
	must(late.Put(ctx, "here", "v"))
	return <-outcome == nil && must(late.Get(ctx, "late")).Count == 0
}

func TestKillsInASwitchLoseNoWriteAndNeedNobody(t *testing.T) {
	t.Parallel()
	old, w := startClusterOf(t, etcd(t), 3), startWatcher(t, 3)
	random := newRandom(t, 6)
	w.standBy(sourceAt(old.Endpoints()...))
	l := startLoad(t, w.Endpoints())
	// Writes go on before anybody has done anything.
	killInSwitches(w, old, random, l.goesOn)
	l.finish()
	last := must(l.client.Put(deadline(t), "last", "")).Header.Revision
	w.until("compared", func(r members.Report) bool { return r.Standby.ComparedRevision >= last })
	t.Logf("%d writes acknowledged, %d requests failed", len(l.acknowledged), len(l.failures))
}

// killInSwitches kills a member of either side at a random moment of each switch, and then gives the order again.
// KILLS says how often, and is even.
func killInSwitches(w *watcher, old *cluster, random *rand.Rand, afterKill func()) {
	kills := 4
	if given := os.Getenv("KILLS"); given != "" {
		kills = must(strconv.Atoi(given))
	}
	for kill := range kills {
		order := [][]string{{"cutover", "--quiet-for=0s"}, {"rollback"}}[kill%2]
		killDuring(random, []*cluster{w.cluster, old}[kill/2%2], func() { _, _ = w.Run(append(order, "--name=old")...) })
		afterKill()
		succeeds(w.t, order[0], func() error { _, err := w.Run(append(order, "--name=old")...); return err })
	}
}

// killDuring kills a member, mostly the leader, within the time that a switch takes, and starts it again.
func killDuring(random *rand.Rand, c *cluster, order func()) {
	victim := (c.leader() + random.IntN(3)/2) % len(c.Members)
	var given sync.WaitGroup
	given.Go(order)
	time.Sleep(time.Duration(random.IntN(150)) * time.Millisecond)
	c.Members[victim].Kill()
	given.Wait()
	c.restart(victim)
}
