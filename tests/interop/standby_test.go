package interop

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// standBy makes it a standby, and waits until it is in step.
func (w *watcher) standBy(flags ...string) {
	w.t.Helper()
	w.order(append([]string{"connect", "--standby"}, flags...)...)
	w.until("a standby", func(r members.Report) bool {
		return r.Standby.State == "Standby" && r.Standby.ComparedRevision >= r.Revision
	})
}

// expectInStep waits until the hashes are equal at the newest revision, and looks at the rest itself.
func (w *watcher) expectInStep(old *cluster, floor int64) {
	w.t.Helper()
	ours, etcds := connectTo(w.t, w.Members[0]), connectTo(w.t, old.Members[0])
	last := must(ours.kv.Put(w.t.Context(), &pb.PutRequest{Key: []byte(lastKey)})).Header.Revision
	w.until("compared", func(r members.Report) bool { return r.Standby.ComparedRevision >= last })
	for _, request := range []func(server) string{
		func(s server) string { return asked(w.t, s, &pb.LeaseLeasesRequest{}) },
		func(s server) string { return asked(w.t, s, &pb.HashKVRequest{Revision: last}) },
	} {
		eventually(w.t, "the same leases and floor", func() bool { return request(ours) == request(etcds) })
	}
	expectSameStore(w.t, history{revision: last, floor: floor}, ours, etcds)
}

func asked(t *testing.T, s server, request proto.Message) string {
	answer, err := s.ask(t.Context(), request)
	return shown(request, answer, err)
}

// An etcd that stays by itself gets the same random requests, and gives the same answers: before, during
// and after the move, and after the way back.
func TestAMoveChangesNoAnswer(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 3, steady)
	alone := connectTo(t, startEtcd(t).Members[0])
	h := newHistory(t, 5)
	run := func(where string, at server) {
		t.Helper()
		for range 400 {
			request := h.next()
			ours := asked(t, at, request)
			// Orrery checks requests as etcd 3.7 does.
			if etcdMinor() < 6 && strings.HasSuffix(ours, "invalid sort option") {
				continue
			}
			answer, err := alone.ask(t.Context(), request)
			// Of several faults in a transaction, older releases name another.
			_, isTxn := request.(*pb.TxnRequest)
			isRefused := isTxn && etcdMinor() < 6 && err != nil && strings.HasPrefix(ours, "rpc error")
			// etcd 3.6 checks the key of a put in a transaction before its lease, 3.7 after it.
			if isTxn && etcdMinor() == 6 && err != nil && strings.HasSuffix(err.Error(), "key not found") {
				isRefused = strings.HasSuffix(ours, "requested lease not found")
			}
			if etcds := shown(request, answer, err); ours != etcds && !isRefused {
				t.Fatalf("%s: %T %s\nours: %s\netcd: %s", where, request, prototext.Format(request), ours, etcds)
			}
			if err == nil {
				h.learn(request, answer)
			}
		}
	}
	run("at the source", connectTo(t, old.Members[0]))
	w.standBy(sourceAt(old.Endpoints()...))
	run("through the standby", connectTo(t, w.Members[0]))
	w.order("cutover", "--quiet-for=0s")
	run("after the cutover", connectTo(t, w.Members[1]))
	w.order("rollback")
	run("after the rollback", connectTo(t, w.Members[2]))
	w.expectInStep(old, h.floor)
}

func TestAStandbyCatchesUpOverCompactionsCutsAndRestarts(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 3)
	link := startRelay(t, old.Members[0].Client.Address(), 100*time.Millisecond)
	client, ctx := newClient(t, old.Endpoints()...), deadline(t)
	write := func(round int) int64 {
		lease := must(client.Grant(ctx, 1000)).ID
		for n := range 20 {
			must(client.Put(ctx, fmt.Sprint("kept/", n%7), fmt.Sprint(round), clientv3.WithLease(lease)))
			must(client.Put(ctx, fmt.Sprint("round/", round, "/", n), strings.Repeat("v", 60_000)))
		}
		must(client.Delete(ctx, fmt.Sprint("round/", round-1, "/1"), clientv3.WithPrefix()))
		return must(client.Put(ctx, "last", fmt.Sprint(round))).Header.Revision
	}
	write(0)
	w.standBy(sourceAt(link.Address()))
	here := newClient(t, w.Endpoints()[0])
	count := func(options ...clientv3.OpOption) int64 {
		options = append(options, clientv3.WithPrefix(), clientv3.WithCountOnly())
		return must(here.Get(ctx, "round/", options...)).Count
	}
	write(1)
	expect(t, "keys by a strong read at once", count(), int64(29))

	// Cut off, it serves what it has, and no strong read.
	link.Cut(true)
	floor := write(2)
	must(client.Compact(ctx, floor, clientv3.WithCompactPhysical()))
	expect(t, "keys while it is cut off", count(clientv3.WithSerializable()), int64(29))
	// clientv3 would repeat the call.
	_, err := connectTo(t, w.Members[0]).kv.Range(ctx, &pb.RangeRequest{Key: []byte("last")})
	expect(t, "a strong read without the source", status.Code(err), codes.Unavailable)
	w.until("offline", hasStatus("Offline"))
	link.Cut(false)
	reached := func(revision int64) {
		t.Helper()
		w.until("in step", func(r members.Report) bool { return r.Standby.ComparedRevision >= revision })
	}
	reached(floor)
	expect(t, "keys after the gap", count(), int64(38))

	for at := range w.Members {
		w.Members[at].Kill()
	}
	write(3)
	old.Members[0].Kill()
	old.restart(0)
	check(t, w.Start())
	reached(write(4))
	w.expectInStep(old, floor)
}

// A copy that a leader has left unfinished is finished by the next, or discarded.
func TestAnInterruptedCopy(t *testing.T) {
	t.Parallel()
	old := startEtcd(t)
	client, ctx := newClient(t, old.Endpoints()...), deadline(t)
	lease := must(client.Grant(ctx, 1000)).ID
	for n := range 40 {
		must(client.Put(ctx, fmt.Sprint("large/", n), strings.Repeat("v", 1<<20), clientv3.WithLease(lease)))
	}
	interrupted := func() *watcher {
		w := startBrokenWatcher(t, 1, "copy-interrupted=return")
		w.order("connect", "--standby", sourceAt(old.Endpoints()...))
		w.until("in part", func(r members.Report) bool { return r.Standby.CopiedBytes > 0 })
		refused(t, w.Endpoints(), "still copying", "get", "large/0", "--consistency=s")
		refused(t, w.Endpoints(), "still copying", "snapshot", "save", t.TempDir()+"/empty.db")
		contains(t, page(t, w.Members[0].URL()+"/readyz"), "linearizable_read failed")
		contains(t, page(t, w.Members[0].URL()+"/livez"), "ok")
		w.Members[0].Environment = nil
		return w
	}
	discarded, finished := interrupted(), interrupted()
	discarded.order("delete", "-y")
	put := must(newClient(t, discarded.Endpoints()...).Put(ctx, "own", "1"))
	expect(t, "its first revision", put.Header.Revision, int64(2))
	expect(t, "its keys", etcdctl(t, discarded.Endpoints(), "", "get", "", "--prefix"), "own\n1\n")

	finished.Members[0].Kill()
	floor := must(client.Delete(ctx, "large/", clientv3.WithRange("large/9"))).Header.Revision + 1
	must(client.Put(ctx, "large/0", "again"))
	must(client.Compact(ctx, floor, clientv3.WithCompactPhysical()))
	finished.restart(0)
	finished.until("a standby", hasState("Standby"))
	finished.expectInStep(old, floor)
	finished.order("cutover", "--quiet-for=0s")
	left := must(newClient(t, finished.Endpoints()...).TimeToLive(ctx, lease, clientv3.WithAttachedKeys()))
	expect(t, "keys of the lease", fmt.Sprintf("%s", left.Keys), "[large/9]")
}

func TestAStandbyKeepsItsCopyWhenTheSourceLosesItsData(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	etcdctl(t, old.Endpoints(), "", "put", "precious", "1")
	w.standBy(sourceAt(old.Endpoints()...), "--read-only")
	refused(t, w.Endpoints(), "read-only", "put", "precious", "2")
	old.Members[0].Kill()
	check(t, os.RemoveAll(old.Members[0].Argument("--data-dir")))
	old.restart(0)
	expect(t, "why", w.until("apart", hasState("Diverged")).Standby.Reason, "its revision has gone back from 2 to 1")
	for range 3 {
		etcdctl(t, old.Endpoints(), "", "put", "other", "1")
	}
	w.refuses("no longer followed", "cutover", "--quiet-for=0s")
	w.refuses("with --force it becomes independent", "delete", "-y")
	w.order("delete", "-y", "--force")
	all := must(newClient(t, w.Endpoints()...).Get(deadline(t), "", clientv3.WithPrefix()))
	expect(t, "what it has", fmt.Sprintf("%d %s %d", all.Count, all.Kvs[0].Key, all.Header.Revision), "1 precious 1000000002")
}

func TestUsersFollowBothWays(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1, "--bcrypt-cost=4")
	if etcdMinor() < 5 {
		t.Skip("etcd 3.4 cannot be given users")
	}
	root := func(at *cluster, arguments ...string) {
		t.Helper()
		etcdctl(t, at.Endpoints(), "", append(arguments, "--user=root:r")...)
	}
	for _, line := range []string{
		"user add root:r", "user grant-role root root", "user add reader:secret", "role add readers",
		"role grant-permission readers read a c", "user grant-role reader readers", "put b 1", "auth enable",
	} {
		etcdctl(t, old.Endpoints(), "", strings.Fields(line)...)
	}
	w.order("connect", "--standby", sourceAt(old.Endpoints()...), "--source-user=root:r", "--dry-run")
	// The answer may come when the users of the source are in force here.
	_, _ = w.Run("connect", "-n", "old", "--standby", sourceAt(old.Endpoints()...), "--source-user=root:r")
	w.Flags = append(w.Flags, "--user=root:r")
	w.until("a standby", hasState("Standby"))
	refused(t, w.Endpoints(), "permission denied", "put", "b", "2", "--user=reader:secret")
	refused(t, w.Endpoints(), "user name is empty", "put", "b", "2")
	refused(t, w.Endpoints(), "changed at the source", "user", "add", "x:y", "--user=root:r")
	_, err := members.Tool{Binary: orrery(t), Flags: []string{w.Flags[0], "--user=reader:secret"}}.Run("list")
	expect(t, "an order by another user", fmt.Sprint(err), "Error: etcdserver: permission denied")

	root(old, "user", "add", "named", "--no-password")
	root(old, "user", "add", "gone:x")
	eventually(t, "the same users", func() bool { return users(t, w.Endpoints()) == users(t, old.Endpoints()) })
	w.order("cutover", "--quiet-for=0s")
	root(w.cluster, "user", "delete", "gone")
	root(w.cluster, "role", "grant-permission", "readers", "readwrite", "own/", "--prefix")
	etcdctl(t, w.Endpoints(), "other\n", "user", "passwd", "reader", "--interactive=false", "--user=root:r")
	w.order("rollback")
	expectRights(t, old.Endpoints())
	eventually(t, "the same users", func() bool { return users(t, w.Endpoints()) == users(t, old.Endpoints()) })
	expectRights(t, w.Endpoints())
}
