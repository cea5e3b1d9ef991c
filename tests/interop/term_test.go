package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// Patroni takes an answer with the same cluster id and a lower term for that of a stale member.
// So adoption must derive the term as etcd does, and not restart at 0 (Patroni issue 3318).
func expectNoLowerTerm(t *testing.T, c *cluster, before *pb.ResponseHeader) {
	t.Helper()
	for _, m := range c.Members {
		now := must(newClient(t, m.URL()).Get(deadline(t), "none", clientv3.WithSerializable())).Header
		expect(t, "the cluster id", now.ClusterId, before.ClusterId)
		if now.RaftTerm < before.RaftTerm {
			t.Fatalf("at %s the term has fallen from %d to %d", m.Name, before.RaftTerm, now.RaftTerm)
		}
	}
}

// afterElections restarts all members so often, and returns the header of a write.
func afterElections(c *cluster, count int) *pb.ResponseHeader {
	for range count {
		killAll(c)
		check(c.t, c.Start())
	}
	return must(newClient(c.t, c.Endpoints()...).Put(deadline(c.t), "k", "v")).Header
}

func killAll(c *cluster) {
	for _, m := range c.Members {
		m.Kill()
	}
}

// replaceData ends all members, and gives each the directory that `restore` makes.
func replaceData(c *cluster, restore func(*members.Member)) {
	killAll(c)
	for _, m := range c.Members {
		check(c.t, os.RemoveAll(m.Argument("--data-dir")))
		// As on a new volume.
		check(c.t, os.MkdirAll(filepath.Join(m.Argument("--data-dir"), "lost+found"), 0o700))
		restore(m)
	}
	check(c.t, c.Start())
}

func TestTheTermDoesNotFallInRestoresOfOneSnapshot(t *testing.T) {
	t.Parallel()
	c, saved := startCluster(t, 3), filepath.Join(t.TempDir(), "saved.db")
	etcdctl(t, c.Endpoints()[:1], "", "snapshot", "save", saved)
	for range 2 {
		before := afterElections(c, 2)
		replaceData(c, func(m *members.Member) {
			run(t, orrery(t), append([]string{"snapshot", "restore", saved}, founding(m)...)...)
		})
		expectNoLowerTerm(t, c, before)
	}
}

func TestTheTermDoesNotFallInRestoresOfOneBackup(t *testing.T) {
	t.Parallel()
	b, c := startBackedUp(t, 1, "", nil), prepareCluster(t, orrery(t), "http", 1)
	killAll(b.cluster)
	restore := func(m *members.Member) { must(m.Restore(b.from...)) }
	replaceData(c, restore)
	before := afterElections(c, 3)
	replaceData(c, restore)
	expectNoLowerTerm(t, c, before)
}

func TestTheTermDoesNotFallInAMoveUnderOneClusterID(t *testing.T) {
	t.Parallel()
	for _, size := range []int{1, 3} {
		t.Run(fmt.Sprint(size, " members"), func(t *testing.T) {
			t.Parallel()
			// Ids follow from the flags of the first start. etcd then goes on alone at other addresses.
			first, old := startClusterOf(t, etcd(t), size), prepareCluster(t, etcd(t), "http", 1)
			killAll(first)
			check(t, os.Rename(first.Members[0].Argument("--data-dir"), old.Members[0].Argument("--data-dir")))
			check(t, old.Start("--force-new-cluster"))
			old.Members[0].Arguments = slices.DeleteFunc(old.Members[0].Arguments, func(flag string) bool {
				return flag == "--force-new-cluster"
			})
			before := afterElections(old, 5)
			for _, m := range first.Members {
				m.Path = orrery(t)
				check(t, os.RemoveAll(m.Argument("--data-dir")))
			}
			check(t, first.Start(steady))
			w := &watcher{first, first.Tool()}
			w.standBy(sourceAt(old.Endpoints()...))
			for _, m := range w.Members {
				must(newClient(t, m.URL()).Get(deadline(t), "k"))
			}
			expectNoLowerTerm(t, w.cluster, before)

			before = afterElections(old, 3)
			eventually(t, "the cutover", func() bool {
				_, err := w.Run("cutover", "--name=old", "--quiet-for=1s")
				return err == nil
			})
			for _, m := range w.Members {
				must(newClient(t, m.URL()).Get(deadline(t), "k"))
			}
			expectNoLowerTerm(t, w.cluster, before)

			// etcd's term can't be raised from outside, so the operator is told.
			afterElections(w.cluster, 1)
			eventually(t, "the rollback", func() bool {
				said, err := w.Run("rollback", "--name=old")
				return err == nil && strings.Contains(said, "the same cluster id and a lower term")
			})
		})
	}
}
