package interop

import (
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// startMoved is a cluster that has taken over from an etcd with these keys.
func startMoved(t *testing.T, keys []string, flags ...string) (w *watcher, here, there *clientv3.Client) {
	old, w := startEtcd(t), startWatcher(t, 1, "--bcrypt-cost=4")
	here, there = newClient(t, w.Endpoints()...), newClient(t, old.Endpoints()...)
	for _, key := range keys {
		must(there.Put(deadline(t), key, "before"))
	}
	w.standBy(append(flags, sourceAt(old.Endpoints()...))...)
	w.order("cutover", "--quiet-for=0s")
	return w, here, there
}

func reports(words string) func(members.Report) bool {
	return func(r members.Report) bool { return strings.Contains(fmt.Sprint(r.Blockers, r.Warnings), words) }
}

func TestARollbackOfAPrefixOverwritesOtherWritesOnlyWithForce(t *testing.T) {
	t.Parallel()
	w, here, there := startMoved(t, []string{"kind/a", "kind/b"}, "--prefix=kind/")
	ctx := deadline(t)
	must(there.Delete(ctx, "kind/b"))
	w.refuses("keys were deleted at old after the cutover: kind/b;", "rollback")
	last := must(there.Put(ctx, "kind/a", "forgotten")).Header.Revision
	w.until("named", reports("clients have written at old after the cutover, to kind/a;"))
	w.refuses("needs --force", "rollback")
	w.order("rollback", "--force", "--dry-run")
	expect(t, "the source's revision", must(there.Get(ctx, "none")).Header.Revision, last)
	must(here.Put(ctx, "kind/largest", strings.Repeat("v", 1536<<10-50)))
	w.order("rollback", "--force")
	expect(t, "kind/a", string(must(there.Get(ctx, "kind/a")).Kvs[0].Value), "before")
	expect(t, "keys", must(there.Get(ctx, "kind/", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count, int64(3))
}

func TestARollbackFollowsAnyRequestThatEtcdWouldTake(t *testing.T) {
	t.Parallel()
	w, here, there := startMoved(t, nil)
	ctx, long := deadline(t), strings.Repeat("k", 20_000)
	must(here.Put(ctx, long, strings.Repeat("v", 1536<<10-len(long)-40)))
	lease := must(here.Grant(ctx, 1000)).ID
	for n := range 200 {
		must(here.Put(ctx, fmt.Sprintf("many/%03d%s", n, long), "v", clientv3.WithLease(lease*clientv3.LeaseID(n%2))))
	}
	// 2 MB of keys that are no neighbours, and then as many that are.
	must(here.Revoke(ctx, lease))
	last := must(here.Delete(ctx, "many/", clientv3.WithPrefix())).Header.Revision
	w.until("compared", func(r members.Report) bool { return r.Standby.ComparedRevision >= last })
	w.order("rollback")
	expect(t, "the hash", hashOf(t, there, last), hashOf(t, here, last))
}

func TestARollbackSurvivesNewUsersAndOverwritesOthersOnlyWithForce(t *testing.T) {
	t.Parallel()
	if etcdMinor() < 5 {
		t.Skip("etcd 3.4 cannot be given users")
	}
	w, _, there := startMoved(t, []string{"a"})
	for _, line := range []string{"user add root:r", "user grant-role root root", "auth enable"} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	w.Flags = append(w.Flags, "--user=root:r")
	w.order("rollback", "--dry-run")
	listed := func(at []string) string { return etcdctl(t, at, "", "user", "list", "--user=root:r") }
	expect(t, "users at the source", listed(there.Endpoints()), "orrery-connection\nroot\n")
	etcdctl(t, there.Endpoints(), "", "user", "add", "forgotten:x", "--user=root:r")
	w.refuses("users or roles were changed at old after the cutover", "rollback")
	w.order("rollback", "--force")
	etcdctl(t, w.Endpoints(), "", "put", "b", "1", "--user=root:r")
	w.order("cutover", "--quiet-for=0s")
	w.order("delete", "-y")
	expect(t, "users on both sides", listed(there.Endpoints())+listed(w.Endpoints()), "root\nroot\n")
}

func TestARenewalAtTheOldClusterIsNamedAndKeepsItsLease(t *testing.T) {
	t.Parallel()
	w, here, there := startMoved(t, nil)
	ctx := deadline(t)
	lease := must(here.Grant(ctx, 12)).ID
	must(here.Put(ctx, "lock", "v", clientv3.WithLease(lease)))
	eventually(t, "the key is there", func() bool { return must(there.Get(ctx, "lock")).Count == 1 })
	for range 30 {
		must(there.KeepAliveOnce(ctx, lease))
		time.Sleep(500 * time.Millisecond)
	}
	expect(t, "the key", must(here.Get(ctx, "lock")).Count, int64(1))
	w.until("named", reports("clients renew leases at old directly, those of lock"))
}

func TestAFailoverAfterARollbackGivesLeasesTheirFullTime(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	w.standBy(sourceAt(old.Endpoints()...))
	here, ctx := newClient(t, w.Endpoints()...), deadline(t)
	lease := must(here.Grant(ctx, 100)).ID
	eventually(t, "time passes", func() bool { return must(here.TimeToLive(ctx, lease)).TTL < 93 })
	w.order("cutover", "--quiet-for=0s")
	w.order("rollback")
	promised := time.Now().Add(100 * time.Second)
	must(here.KeepAliveOnce(ctx, lease))
	old.Members[0].Kill()
	w.order("delete", "-y", "--force")
	left := time.Duration(must(here.TimeToLive(ctx, lease)).TTL+1) * time.Second
	expect(t, "it lasts as promised", time.Now().Add(left).After(promised), true)
}

func TestWhatACutoverWouldBreakIsReportedBefore(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1, "--max-request-bytes=10000", "--max-txn-ops=2")
	there, ctx := newClient(t, old.Endpoints()...), deadline(t)
	w.refuses("the endpoints belong to different clusters", "connect", sourceAt(old.Endpoints()[0], startEtcd(t).Endpoints()[0]))
	must(there.Compact(ctx, must(there.Put(ctx, "large", strings.Repeat("v", 20_000))).Header.Revision))
	w.standBy(sourceAt(old.Endpoints()...), "--read-only")
	must(there.Txn(ctx).Then(clientv3.OpPut("a", ""), clientv3.OpPut("b", ""), clientv3.OpPut("c", "")).Commit())
	w.until("the limit is named", reports("3 puts, and --max-txn-ops here is 2"))
	w.until("compactions are named", reports("--auto-compaction-retention"))
	w.refuses("--max-request-bytes here, 10000, is too small to update large", "cutover", "--quiet-for=0s")
	last := must(there.Delete(ctx, "large")).Header.Revision
	w.until("in step", func(r members.Report) bool { return r.Standby.Revision >= last })
	w.refuses("--quiet-for cannot be verified", "cutover", "--quiet-for=10m")
	// The deletion counts as a direct write until the leader's next look at the source.
	eventually(t, "a cutover", func() bool { _, err := w.Run("cutover", "-n", "old", "--quiet-for=0s"); return err == nil })
	contains(t, fmt.Sprint(w.order("rollback", "--dry-run").Steps), "read-only standby, and reject writes")
}

func TestAStandbyCatchesUpOverACompactionOnlyIfItLosesNothingUnproved(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	there, ctx := newClient(t, old.Endpoints()...), deadline(t)
	must(there.Put(ctx, "first", "v"))
	w.standBy(sourceAt(old.Endpoints()...))
	w.Members[0].Kill()
	must(there.Compact(ctx, must(there.Delete(ctx, "first")).Header.Revision, clientv3.WithCompactPhysical()))
	last := must(there.Put(ctx, "second", "v")).Header.Revision
	w.restart(0)
	w.until("in step", func(r members.Report) bool { return r.Standby.Revision >= last })

	// Now it looks like a cluster that has lost its data and was written to since.
	w.Members[0].Kill()
	must(there.Delete(ctx, "second"))
	must(there.Compact(ctx, must(there.Put(ctx, "third", "v")).Header.Revision, clientv3.WithCompactPhysical()))
	w.restart(0)
	w.until("it stops", reports("a common history cannot be verified"))
	expect(t, "its keys", etcdctl(t, w.Endpoints(), "", "get", "", "--prefix", "--consistency=s"), "second\nv\n")
}
