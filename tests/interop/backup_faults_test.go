package interop

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/objects"
)

// offline is the tool without a cluster.
func (b *backedUp) offline() members.Tool { return members.Tool{Binary: orrery(b.t), Flags: b.from} }

func TestVerifyFindsAFlippedBitInAnyObject(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := startBackedUp(t, 1, "file://"+dir, nil, "--backup-checkpoint-bytes=500000")
	large := b.fill("a/", 1, 600_000)
	eventually(t, "a second checkpoint", func() bool { return b.Tool().BackupStatus().Checkpoint.Revision >= large })
	b.fill("b/", 1, 100)
	b.shipped()
	contains(t, must(b.Tool(b.from...).Do("backup", "verify")), "The cluster has the same keys")
	b.Members[0].Kill()
	for _, pattern := range []string{"history/*", "checkpoints/*", "parts/*/*", "log/*/*"} {
		files := must(filepath.Glob(dir + "/*/*/" + pattern))
		expect(t, pattern+" matches", len(files) > 0, true)
		for _, file := range files {
			intact := must(os.ReadFile(file))
			check(t, os.WriteFile(file, append(intact[:len(intact)-1:len(intact)-1], ^intact[len(intact)-1]), 0o600))
			contains(t, refusal(b.offline().Do("backup", "verify")), filepath.Base(file)+" is corrupt")
			check(t, os.WriteFile(file, intact, 0o600))
		}
	}
	for _, part := range must(filepath.Glob(dir + "/*/*/parts/*/*")) {
		check(t, os.Remove(part))
	}
	contains(t, refusal(b.offline().Do("backup", "restore", "--dry-run")), "is missing")
	contains(t, refusal(b.offline().Do("backup", "list")), "nothing that can be restored")
}

func TestAnEarlierStateIsTakenOnlyWithAFlag(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := startBackedUp(t, 1, "file://"+dir, nil)
	for range 3 {
		b.fill("a/", 1, 1)
		b.shipped()
	}
	future := "--to=" + time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	contains(t, refusal(b.Tool().Do("undo", "--prefix=a/", future)), "is not covered", "the last covered time is")
	b.Members[0].Kill()
	contains(t, refusal(b.offline().Do("backup", "restore", "--dry-run", future)), "the last covered time is")
	contains(t, must(b.offline().Do("backup", "restore", "--dry-run", future, "--allow-earlier")), "Found revision 4 ")
	check(t, os.Remove(must(filepath.Glob(dir + "/*/*/log/*/*-r3-*"))[0]))
	contains(t, refusal(b.offline().Do("backup", "restore", "--dry-run")), "follows a gap", "--allow-earlier")
	contains(t, must(b.offline().Do("backup", "restore", "--dry-run", "--allow-earlier")), "Found revision 2 ", "Missing: ")
}

func TestAForcedRecoveryAndARevertedClusterBeginNewHistories(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t, 1, "", nil)
	m, aside := b.Members[0], filepath.Join(t.TempDir(), "copy")
	written := func(prefix string) string {
		b.fill(prefix, 3, 1)
		b.shipped()
		defer m.Kill()
		return b.Tool().BackupStatus().History
	}
	first := written("first/")
	m.Set("--force-new-cluster", "true")
	b.restart(0)
	forced := written("forced/")
	contains(t, must(b.offline().Do("backup", "list")), "forced recovery of "+first+" at revision 4")
	// It has all that its parent had, so nobody has to choose.
	contains(t, must(b.offline().Do("backup", "restore", "--dry-run", "--to=3")), "Found revision 3 ")

	m.Set("--force-new-cluster", "false")
	run(t, "cp", "-a", m.Argument("--data-dir"), aside)
	b.restart(0)
	expect(t, "the history after a restart", written("lost/"), forced)
	m.Set("--data-dir", aside)
	b.restart(0)
	reverted := written("reverted/")
	contains(t, refusal(b.offline().Do("backup", "restore", "--dry-run")), reverted+" (disk copy of "+forced, "choose with --history")
	for history, prefix := range map[string]string{forced: "lost/", reverted: "reverted/"} {
		expect(t, prefix, must(b.restored(1, "--history="+history).Get(deadline(t), prefix, clientv3.WithPrefix())).Count, int64(3))
	}
}

func TestAPanicStopsOnlyItsBackgroundJob(t *testing.T) {
	t.Parallel()
	w := startBrokenWatcher(t, 1, "backup-job=1*panic;standby-job=1*panic;apply-stalled=panic",
		"--backup-to=file://"+t.TempDir(), "--backup-key-file="+must(members.WriteSecret(t.TempDir(), "key")))
	m := w.Members[0]
	w.standBy(sourceAt(startEtcd(t).Endpoints()...))
	eventually(t, "a backup", func() bool { return w.BackupStatus().Restorable.Revision > 0 })
	contains(t, page(t, m.URL()+"/metrics"), "orrery_background_panics_total 2")

	w.order("cutover", "--quiet-for=0s")
	_, err := newClient(t, m.URL()).Put(deadline(t), "stall-apply", "v")
	expect(t, "a put whose application panics fails", err != nil, true)
	eventually(t, "a panic of the core ends the member", func() bool { return !m.Process.Running() })
	expect(t, "panics in the log", m.Logged("panic in a background job"), 2)
}

func TestABackupFollowsNewCredentialsToAStoreWithoutConditionalWrites(t *testing.T) {
	t.Parallel()
	first, second, dir := must(objects.Start()), must(objects.Start()), t.TempDir()
	t.Cleanup(first.Close)
	t.Cleanup(second.Close)
	b := startBackedUp(t, 1, "s3://"+objects.Bucket, []string{must(first.Flag(dir))})
	first.Be(objects.Gone)
	second.Be(objects.Unconditional)
	must(second.Flag(dir))
	revision := b.fill("a/", 3, 1)
	eventually(t, "a backup there", func() bool {
		status := b.Tool().BackupStatus()
		return len(status.Errors) == 0 && status.Checkpoint.Revision >= revision
	})
	second.Be(objects.Gone)
	time.AfterFunc(8*time.Second, func() { second.Be(objects.Honest) })
	expect(t, "the hash after a wait", hashOf(t, b.restored(1, "--bump-revision=0"), 0), hashOf(t, b.client, 0))
}

func TestASignalRemovesWhatARestoreHasDecrypted(t *testing.T) {
	t.Parallel()
	store := must(objects.Start())
	t.Cleanup(store.Close)
	b := startBackedUp(t, 1, "s3://"+objects.Bucket, []string{must(store.Flag(t.TempDir()))})
	b.Members[0].Kill()
	store.Be(objects.WithoutParts)
	for _, flag := range []string{"--dry-run", "--snapshot=etcd.db", "--data-dir=data"} {
		restore := exec.CommandContext(deadline(t), orrery(t), append([]string{"backup", "restore", flag}, b.from...)...)
		restore.Dir = t.TempDir()
		restore.Env = append(os.Environ(), "TMPDIR="+restore.Dir)
		check(t, restore.Start())
		eventually(t, "a store", func() bool { return len(must(filepath.Glob(restore.Dir+"/*/*/*"))) > 0 })
		check(t, restore.Process.Signal(syscall.SIGTERM))
		expect(t, flag+" fails", restore.Wait() != nil, true)
		expect(t, flag+" leaves", fmt.Sprint(must(os.ReadDir(restore.Dir))), "[]")
	}
}

func TestUndoWritesTheLargestValuesUnderAnotherEtcdPrefix(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), deadline(t)
	client, largest := newClient(t, c.Endpoints()...), strings.Repeat("v", 1536<<10-70)
	var then int64
	// Together they exceed a page, and what a plan keeps in memory.
	for n := range 14 {
		then = must(client.Put(ctx, fmt.Sprint("/kubernetes.io/configmaps/shop/", n), largest)).Header.Revision
	}
	must(client.Delete(ctx, "/", clientv3.WithPrefix()))
	undo := []string{"--namespace=shop", fmt.Sprint("--to=", then), "-y"}
	contains(t, refusal(c.Tool().Do("undo", undo...)), "there is no namespace shop under /registry/")
	contains(t, must(c.Tool().Do("undo", append(undo, "--etcd-prefix=kubernetes.io")...)), "Keys reverted: 14.")
	expect(t, "the value is back", string(must(client.Get(ctx, "/kubernetes.io/configmaps/shop/13")).Kvs[0].Value) == largest, true)
}

func TestUndoLogsInAgainWhenItsTokenEnds(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), deadline(t)
	client := newClient(t, c.Endpoints()...)
	var then int64
	// The plan is larger than a pipe's buffer, so the command waits for its reader.
	for n := range 100 {
		then = must(client.Put(ctx, fmt.Sprint("k/", n, strings.Repeat("x", 4000)), "v")).Header.Revision
	}
	must(client.Delete(ctx, "k/", clientv3.WithPrefix()))
	flags := []string{"--prefix=k/", fmt.Sprint("--to=", then), "--user=root:secret", "-y"}
	// As with etcdctl, a user may be given while authentication is off.
	contains(t, must(c.Tool().Do("undo", append(flags, "--dry-run")...)), ": 100.")
	must(client.UserAdd(ctx, "root", "secret"))
	must(client.UserGrantRole(ctx, "root", "root"))
	must(client.AuthEnable(ctx))
	root := must(clientv3.New(clientv3.Config{Endpoints: c.Endpoints(), Username: "root", Password: "secret"}))
	defer root.Close()

	// A change of the password ends the user's tokens, even if it is the same.
	undoAround := func(password string) (string, error) {
		undo := exec.CommandContext(ctx, orrery(t), append([]string{"undo", "--endpoints=" + c.Endpoints()[0]}, flags...)...)
		output := must(undo.StdoutPipe())
		undo.Stderr = undo.Stdout
		check(t, undo.Start())
		must(io.CopyN(io.Discard, output, 4000))
		must(root.UserChangePassword(ctx, "root", password))
		rest := must(io.ReadAll(output))
		return string(rest[len(rest)-300:]), undo.Wait()
	}
	output, err := undoAround("secret")
	contains(t, output, "Keys reverted: 100.")
	check(t, err)
	expect(t, "keys that came back", must(root.Delete(ctx, "k/", clientv3.WithPrefix())).Deleted, int64(100))
	contains(t, refusal(undoAround("other")), "authentication failed")
}
