package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/objects"
)

// backedUp is a cluster with a backup, and the flags by which tools find that.
type backedUp struct {
	*cluster
	client *clientv3.Client
	from   []string
}

// startBackedUp takes a directory for "". `shared` is for members and tools alike.
func startBackedUp(t *testing.T, size int, url string, shared []string, flags ...string) *backedUp {
	t.Helper()
	if url == "" {
		url = "file://" + t.TempDir()
	}
	shared = append(shared, "--backup-to="+url, "--backup-key-file="+must(members.WriteSecret(t.TempDir(), "key")))
	c := startCluster(t, size, append(flags, shared...)...)
	b := &backedUp{c, newClient(t, c.Endpoints()...), shared}
	b.shipped()
	return b
}

// shipped waits until all that was written can be restored, and returns its revision.
func (b *backedUp) shipped() int64 {
	b.t.Helper()
	revision := must(b.client.Get(deadline(b.t), "none")).Header.Revision
	eventually(b.t, "all is shipped", func() bool { return b.Tool().BackupStatus().Restorable.Revision >= revision })
	return revision
}

// fill writes keys, and returns the last revision.
func (b *backedUp) fill(prefix string, count, bytes int) (revision int64) {
	for n := range count {
		revision = must(b.client.Put(deadline(b.t), fmt.Sprint(prefix, n), strings.Repeat("v", bytes))).Header.Revision
	}
	return revision
}

// restored starts a new cluster, and returns a client of it.
func (b *backedUp) restored(size int, flags ...string) *clientv3.Client {
	b.t.Helper()
	c := prepareCluster(b.t, orrery(b.t), "http", size)
	for _, m := range c.Members {
		said := must(m.Restore(append(flags, b.from...)...))
		// It names what is missing, which a test that fails later can't.
		b.t.Log(said)
		contains(b.t, said, "Found revision", "Stop all API servers")
	}
	check(b.t, c.Start())
	return newClient(b.t, c.Endpoints()...)
}

func contains(t *testing.T, text string, all ...string) {
	t.Helper()
	for _, words := range all {
		if !strings.Contains(text, words) {
			t.Fatalf("%q is not in:\n%s", words, text)
		}
	}
}

// refusal is what a tool says that must fail.
func refusal(output string, err error) string {
	if err == nil {
		panic("it has not failed: " + output)
	}
	return output + err.Error()
}

func hashOf(t *testing.T, client *clientv3.Client, revision int64) uint32 {
	return must(client.HashKV(deadline(t), client.Endpoints()[0], revision)).Hash
}

// instant returns a time between the writes before and after the call, once the leader's clock is confirmed.
func (b *backedUp) instant() (at string) {
	// The leader rounds its timestamps up to a millisecond.
	const gap = 10 * time.Millisecond
	succeeds(b.t, "a time that the log covers", func() error {
		// The deletion gets a timestamp, and makes no revision.
		must(b.client.Delete(deadline(b.t), "none"))
		time.Sleep(gap)
		at = time.Now().UTC().Format(time.RFC3339Nano)
		time.Sleep(gap)
		must(b.client.Delete(deadline(b.t), "none"))
		_, err := b.Tool().Do("diff", "--prefix=none", "--from="+at)
		return err
	})
	return at
}

func TestAnyMomentIsRestoredAfterLeadersHaveChangedAndAllIsLost(t *testing.T) {
	t.Parallel()
	// A short log, which must not be purged under the backup.
	b, ctx := startBackedUp(t, 3, "", nil, "--backup-checkpoint-bytes=100000", "--snapshot-count=5", "--snapshot-catchup-entries=1"), deadline(t)
	lease := must(b.client.Grant(ctx, 600))
	must(b.client.Put(ctx, "leased", "v", clientv3.WithLease(lease.ID)))
	must(b.client.UserAdd(ctx, "ann", "secret"))
	early, then := b.fill("a/", 60, 3000), b.instant()
	b.fill("b/", 40, 3000)
	leader := b.leader()
	b.Members[leader].Kill()
	b.restart(leader)
	b.fill("c/", 60, 3000)
	newest := b.shipped()
	hashes := map[int64]uint32{early: hashOf(t, b.client, early), early + 17: hashOf(t, b.client, early+17), newest: hashOf(t, b.client, newest)}
	for _, m := range b.Members {
		m.Kill()
	}
	tool := members.Tool{Binary: orrery(t), Flags: b.from}
	expect(t, "lines of the list", strings.Count(must(tool.Do("backup", "list")), "\n"), 2)
	for to, revision := range map[string]int64{then: early, fmt.Sprint(early + 17): early + 17} {
		client := b.restored(1, "--to="+to, "--bump-revision=0")
		expect(t, to, must(client.Get(ctx, "none")).Header.Revision, revision)
		expect(t, "its hash", hashOf(t, client, 0), hashes[revision])
	}

	client := b.restored(3)
	expect(t, "the next revision", must(client.Put(ctx, "next", "v")).Header.Revision, newest+1_000_000_001)
	expect(t, "keys", must(client.Get(ctx, "", clientv3.WithPrefix())).Count, int64(162))
	expect(t, "keys of the lease", len(must(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())).Keys), 1)
	expect(t, "users", fmt.Sprint(must(client.UserList(ctx)).Users), "[ann]")
	expect(t, "members", len(must(client.MemberList(ctx)).Members), 3)
	expect(t, "a watch from before is compacted", (<-client.Watch(ctx, "next", clientv3.WithRev(newest))).CompactRevision > 0, true)

	file, old := filepath.Join(t.TempDir(), "etcd.db"), prepareCluster(t, etcd(t), "http", 1)
	must(tool.Do("backup", "restore", "--snapshot="+file, "--bump-revision=0"))
	restore := []string{"snapshot", "restore", file}
	for _, flag := range []string{"--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"} {
		restore = append(restore, flag+"="+old.Members[0].Argument(flag))
	}
	run(t, filepath.Join(filepath.Dir(binaryOf(t, "ETCDCTL")), "etcdutl"), restore...)
	check(t, old.Start())
	expect(t, "etcd's hash", hashOf(t, newClient(t, old.Endpoints()...), 0), hashes[newest])

	contains(t, refusal(tool.Do("backup", "restore", "--dry-run", "--to=9999")), "revision 9999 is not in the backup")
	tool.Flags = []string{b.from[0], "--backup-key-file=" + must(members.WriteSecret(t.TempDir(), "other"))}
	contains(t, refusal(tool.Do("backup", "restore", "--dry-run")), "encrypted with another key")
}

func TestAnObjectStoreThatFailsAndLiesCostsNoWrite(t *testing.T) {
	for _, scheme := range []string{"s3", "gs"} {
		t.Run(scheme, func(t *testing.T) {
			t.Parallel()
			store := must(objects.Start())
			t.Cleanup(store.Close)
			b := startBackedUp(t, 1, scheme+"://"+objects.Bucket+"/prod", []string{must(store.Flag(t.TempDir()))},
				"--snapshot-count=5", "--snapshot-catchup-entries=1")
			store.Be(objects.Gone)
			b.fill("gone/", 50, 100)
			eventually(t, "it is behind, and says why", func() bool {
				status := b.Tool().BackupStatus()
				return status.BehindSeconds > 2 && len(status.Errors) > 0
			})
			expect(t, "the metric is 0", strings.Contains(page(t, b.Members[0].URL()+"/metrics"), "orrery_backup_behind_seconds 0"), false)
			for store.Be(objects.Unreliable); store.Lies.Load() < 3; time.Sleep(50 * time.Millisecond) {
				b.fill("lied/", 1, 100)
			}
			b.shipped()
			expect(t, "the hash", hashOf(t, b.restored(1, "--bump-revision=0"), 0), hashOf(t, b.client, 0))
			expect(t, "lines", strings.Count(finalLog(b.Members[0]), `"is-new":true`), 1)
			expect(t, "objects that were written twice", store.Overwritten.Load(), int64(0))
		})
	}
}

func TestAnEndpointWithoutTLSNeedsNoAuthorities(t *testing.T) {
	t.Setenv("SSL_CERT_FILE", os.DevNull)
	t.Setenv("SSL_CERT_DIR", t.TempDir())
	store := must(objects.Start())
	t.Cleanup(store.Close)
	b := startBackedUp(t, 1, "s3://"+objects.Bucket, []string{must(store.Flag(t.TempDir()))})
	b.restored(1)
}

func TestATrialFindsDamageAndOnlyWhatIsTooOldIsDeleted(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	b := startBackedUp(t, 1, "file://"+dir, nil, "--backup-trial-interval=1s", "--backup-retention-days=0")
	tried := func() {
		revision := b.fill("a/", 5, 100)
		eventually(t, "a trial", func() bool { return b.Tool().BackupStatus().RestoreTest.Revision >= revision })
	}
	tried()
	parts := func() []string { return must(filepath.Glob(dir + "/*/*/parts/*/*")) }
	first := parts()[0]
	check(t, os.WriteFile(first, []byte("rotten"), 0o600))
	logs(t, b.Members[0], "backup restore test failed")
	tried()
	eventually(t, "the old checkpoint is gone", func() bool { return len(parts()) == 1 && parts()[0] != first })
	expect(t, "the hash", hashOf(t, b.restored(1, "--bump-revision=0"), 0), hashOf(t, b.client, 0))
}

func TestADirectoryThatMembersDoNotShareIsNamed(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, orrery(t), "http", 2)
	for _, m := range c.Members {
		m.Set("--backup-to", "file://"+t.TempDir())
	}
	check(t, c.Start("--backup-trial-interval=1s", "--backup-key-file="+must(members.WriteSecret(t.TempDir(), "key"))))
	eventually(t, "it is named", func() bool {
		return strings.Contains(fmt.Sprint(c.Tool().BackupStatus().Errors), "all members must share it")
	})
	contains(t, refusal(c.Tool().Do("upgrade", "check")), "Blockers:\n  backup: m", "Restart no member")
}
