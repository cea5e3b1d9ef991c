package recovery

// The etcd: moves from and to it, and its faults.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// noticed is how long a fault of the source is given to do harm.
const noticed = 5 * time.Second

var bootstrapFlags = []string{"--data-dir", "--name", "--initial-cluster", "--initial-cluster-token", "--initial-advertise-peer-urls"}

func bootstrapOf(m *members.Member) (flags []string) {
	for _, flag := range bootstrapFlags {
		flags = append(flags, flag+"="+m.Argument(flag))
	}
	return flags
}

func grantAs(ctx context.Context, c *clientv3.Client, id, seconds int64) {
	once(pb.NewLeaseClient(c.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: seconds}))
}

func (w *world) startSource() {
	w.etcd = w.prepare("ETCD", "etcd", 1).Members[0]
	w.etcd.Arguments = append(w.etcd.Arguments, "--heartbeat-interval=50", "--election-timeout=250")
	w.etcdLink = w.startLink(w.etcd.Client.Address())
	w.restart(w.etcd)
	hasAuth := w.coin()
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) {
		must(c.Put(ctx, "/first", "v"))
		once(c.UserAdd(ctx, "root", w.password))
		once(c.RoleAdd(ctx, "root"))
		must(c.UserGrantRole(ctx, "root", "root"))
		if hasAuth {
			must(c.AuthEnable(ctx))
		}
	})
	w.past = []version{{state: state{
		"key /first": keyContent("v", 0), "user root": "[root]", "role root": "exists", "auth": fmt.Sprint(hasAuth),
	}}}
}

func (w *world) connect() {
	order := []string{"migrate", "connect", "--name=old", "--standby", "--source-endpoints=http://" + w.etcdLink.Address()}
	if w.now().state["auth"] == "true" {
		order = append(order, "--source-user=root:"+w.password)
	}
	w.succeed(order...)
	w.until("the copy", w.is("Standby"))
}

func (w *world) is(state string) func() bool {
	return func() bool {
		shown, _ := report[members.Report](w, "migrate", "show", "--name=old")
		return shown.Standby.State == state
	}
}

func (w *world) cutOver() {
	w.succeed("migrate", "cutover", "--name=old", "--quiet-for=0s")
	w.stage = moved
	w.expectCurrent("after the cutover")
}

func (w *world) rollBack() {
	w.succeed("migrate", "rollback", "--name=old")
	w.stage = following
	var found state
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) { found = readState(ctx, c) })
	// The connection's own user, if it has needed one.
	delete(found, "user orrery-connection")
	if wrong := found.differing(w.now().state); len(wrong) > 0 {
		violated("after the rollback the etcd has %v", wrong)
	}
	for name := range found.under("user u") {
		w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) {
			if _, err := c.Authenticate(ctx, strings.TrimPrefix(name, "user "), "secret"); errors.Is(err, rpctypes.ErrAuthFailed) {
				violated("after the rollback %s has another password", name)
			}
		})
	}
	w.expectCurrent("after the rollback")
}

// disconnect leaves the cluster alone, which may raise its revision.
func (w *world) disconnect() {
	if w.stage == alone {
		return
	}
	w.until("the connection to be deleted", func() bool {
		output, ok := w.order("migrate", "delete", "--name=old", "--force", "-y")
		return ok || strings.Contains(output, "no cluster is connected")
	})
	w.etcd.Kill()
	w.stage = alone
	w.record(func(state) {})
}

func (w *world) saveSnapshot(url func() string) string {
	file := filepath.Join(w.dir, "snapshot.db")
	w.call(url, func(ctx context.Context, c *clientv3.Client) {
		saved := must(c.SnapshotWithVersion(ctx)).Snapshot
		defer saved.Close()
		check(os.WriteFile(file, must(io.ReadAll(saved)), 0o600))
	})
	return file
}

// resetSource starts the etcd without its data: restored by these arguments of etcdutl, or empty.
func (w *world) resetSource(restore ...string) {
	w.note("the etcd loses its data; restored: %v", restore)
	w.etcd.Kill()
	check(os.RemoveAll(w.etcd.Argument("--data-dir")))
	if len(restore) > 0 {
		arguments := append(append([]string{"snapshot", "restore"}, restore...), bootstrapOf(w.etcd)...)
		check(exec.Command(filepath.Join(filepath.Dir(w.etcd.Path), "etcdutl"), arguments...).Run())
	}
	w.restart(w.etcd)
}

// writeAtSource puts a key directly until the etcd is beyond a revision, and returns the last one.
func (w *world) writeAtSource(key string, beyond int64) (revision int64) {
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) {
		for revision <= beyond {
			revision = must(c.Put(ctx, key, "direct")).Header.Revision
		}
	})
	return revision
}

func (w *world) compactSource(revision int64) {
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) {
		once(c.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	})
}

func (w *world) sourceKeys() (found state) {
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) { found = readKeys(ctx, c) })
	return found
}

func (w *world) untilReplayed() {
	w.until("the etcd to catch up", func() bool { return maps.Equal(w.sourceKeys(), w.now().state.under("key ")) })
}

// compactPastStandby is no loss of data, so the standby must catch up.
func (w *world) compactPastStandby() {
	w.etcdLink.Cut(true)
	key := fmt.Sprint("/app/", w.random.IntN(6))
	w.compactSource(w.writeAtSource(key, w.now().revision+3))
	time.Sleep(time.Second)
	missed := time.Now()
	w.etcdLink.Cut(false)
	w.record(func(s state) { s["key "+key] = keyContent("direct", 0) })
	w.past[len(w.past)-1].at = missed
	w.expectCurrent("after a compaction at the source")
}

// loseSourceWrites leaves the standby with the only copy of some writes.
func (w *world) loseSourceWrites() {
	file := w.saveSnapshot(w.etcd.URL)
	w.writeSome()
	w.etcdLink.Cut(true)
	w.resetSource(pick(w, nil, []string{file}, []string{file, "--bump-revision=1000000", "--mark-compacted"})...)
	if key, compacts := pick(w, "/first", "/foreign"), w.coin(); w.random.IntN(4) > 0 {
		if revision := w.writeAtSource(key, w.now().revision+2); compacts {
			w.compactSource(revision)
		}
	}
	w.etcdLink.Cut(false)
	var wrong map[string]string
	w.until("the standby to notice", func() bool {
		hasNoticed := w.is("Diverged")()
		w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) {
			wrong = readKeys(ctx, c, clientv3.WithSerializable()).differing(w.now().state.under("key "))
		})
		return hasNoticed || len(wrong) > 0
	})
	if len(wrong) > 0 {
		violated("the standby has lost its copy: %v", wrong)
	}
	w.disconnect()
	w.expectCurrent("after the failover")
}

// restoreOldSource reverts the etcd to a state from after the cutover, in which a deleted user exists.
func (w *world) restoreOldSource() {
	user := w.addUser()
	hasUser := func() (has bool) {
		w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) { has = readUsers(ctx, c)["user "+user] != "" })
		return has
	}
	w.until("the etcd to get a user", hasUser)
	w.untilReplayed()
	file := w.saveSnapshot(w.etcd.URL)
	w.deleteUser(user)
	w.writeSome()
	w.until("the etcd to lose the user", func() bool { return !hasUser() })
	w.resetSource(file)
	w.rollBack()
}

// replaceSource puts an unrelated etcd at the address, which must be left alone.
func (w *world) replaceSource() {
	w.compact()
	w.writeSome()
	w.etcdLink.Cut(true)
	if w.coin() {
		w.etcd.Set("--initial-cluster-token", "unrelated")
	}
	w.resetSource()
	w.writeAtSource("/theirs", w.now().revision-1)
	w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) { grantAs(ctx, c, 1<<40, 3) })
	w.etcdLink.Cut(false)
	var found state
	expected := state{"key /theirs": keyContent("direct", 0), "auth": "false"}
	if !within(patience/3, func() bool {
		w.call(w.etcd.URL, func(ctx context.Context, c *clientv3.Client) { found = readState(ctx, c) })
		return maps.Equal(found, expected)
	}) {
		violated("an unrelated etcd has %v", found.differing(expected))
	}
	if err := try(w.etcd.URL(), "", func(ctx context.Context, c *clientv3.Client) { readKeys(ctx, c, clientv3.WithRev(2)) }); err != nil {
		violated("the history of an unrelated etcd: %v", err)
	}
	w.expectNoRebuild("an unrelated etcd")
	w.disconnect()
}

func (w *world) expectNoRebuild(what string) {
	if within(noticed, func() bool { _, err := os.Stat(w.dir + "/rebuild.ran"); return err == nil }) {
		violated("the rebuild program was run over %s", what)
	}
}

func (w *world) forgottenWriter() {
	w.untilReplayed()
	w.writeAtSource("/forgotten", 0)
	if w.coin() {
		w.restartAll()
	}
	w.writeSome()
	w.until("the write to be noticed", func() bool { return w.is("Diverged")() || w.is("Rebuilding")() })
	w.expectNoRebuild("the write of a forgotten client")
	if shown := w.succeed("migrate", "show", "--name=old"); !strings.Contains(shown, "/forgotten") {
		violated("the key of a forgotten client is not named: %s", shown)
	}
	if _, ok := w.order("migrate", "rollback", "--name=old"); ok || w.sourceKeys()["key /forgotten"] == "" {
		violated("a rollback has ignored the write of a forgotten client")
	}
	w.disconnect()
}

// forgottenRenewal is a client that holds a lock at the etcd, and writes nothing.
func (w *world) forgottenRenewal() {
	lease := w.grant()
	w.put("/lock", "held", lease)
	renewing, stop := context.WithTimeout(context.Background(), 2*patience)
	defer stop()
	go func(url, password string) {
		for renewing.Err() == nil {
			// The next one makes up for a failure.
			_ = try(url, password, func(ctx context.Context, c *clientv3.Client) { must(c.KeepAliveOnce(ctx, lease)) })
			time.Sleep(time.Second)
		}
	}(w.etcd.URL(), w.password)
	time.Sleep(noticed)
	if _, ok := w.order("migrate", "cutover", "--name=old", "--quiet-for=5s", "--dry-run"); ok {
		violated("a cutover ignores the renewals of a forgotten client")
	}
	w.revoke(lease)
}

// delayRequest delivers a frozen leader's request after its key has been created and deleted again.
func (w *world) delayRequest() {
	w.writeSome()
	w.untilReplayed()
	leader, key := w.leader(), fmt.Sprint("/delayed/", w.next())
	w.avoid(leader)
	deliver := w.etcdLink.HoldOpenRequests()
	w.put(key, "v", clientv3.NoLease)
	time.Sleep(300 * time.Millisecond)
	leader.Process.Send(syscall.SIGSTOP)
	w.untilReplayed()
	w.delete(key)
	w.untilReplayed()
	deliver()
	if within(time.Second, func() bool { return w.sourceKeys()["key "+key] != "" }) {
		violated("a delayed request has brought back %s", key)
	}
	leader.Process.Send(syscall.SIGCONT)
}
