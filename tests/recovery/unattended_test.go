package recovery

// Restores by the server's --restore flag, and drills.

import (
	"cmp"
	"context"
	"os"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// startRestored starts a new cluster with --restore, which backs up to the same store. It returns the member,
// and whether it serves rather than waits.
func (w *world) startRestored(to moment, history string) (*members.Member, bool) {
	m := must(members.NewMember(os.Getenv("ORRERY_BIN"), must(os.MkdirTemp(w.dir, "flag")), "http", "restored"))
	w.cleanups = append(w.cleanups, (&members.Cluster{Members: []*members.Member{m}}).End)
	m.Arguments = slices.Concat(m.Arguments, w.backup, []string{
		"--members=restored=" + m.PeerURL(), "--join-token-file=" + w.asked.Argument("--join-token-file"),
		"--restore=" + cmp.Or(to.text, "latest"), "--restore-history=" + history, "--encrypt-with=none",
	})
	check(m.Start())
	serves := func() bool { return m.Logged(members.ReadyLine) > 0 }
	w.until("a restore, or a reason to wait", func() bool {
		// An earlier restore counts as the successor of an idle cluster, until that next logs its time.
		return serves() || m.Logged("restore failed") > 0 || m.Logged("choose with") > m.Logged("was replaced by")
	})
	w.outcome("--restore", to, m.LogEnd(1), serves())
	return m, serves()
}

// history returns the ID of the cluster's history, once the backup has its current revision.
func (w *world) history() string {
	w.untilShipped()
	var status members.BackupStatus
	w.until("the history", func() bool {
		status, _ = report[members.BackupStatus](w, "backup", "status")
		return status.History != ""
	})
	return status.History
}

// restoreByFlag requires the server to restore whatever the tool restores.
func (w *world) restoreByFlag() {
	to, history := w.anyMoment(), w.history()
	if !w.restore(to) {
		return
	}
	m, serves := w.startRestored(to, history)
	defer m.Kill()
	if !serves {
		violated("--restore %s refuses a state that the tool restores", to.kind)
	}
	w.expectRestored(m, to)
}

// drill restores a second cluster, and writes to both. A later restore must neither take the drill's data
// nor reuse its revisions.
func (w *world) drill() {
	history := w.history()
	drill, serves := w.startRestored(w.newest(), history)
	if !serves {
		violated("the newest state cannot be restored")
	}
	drilled := w.expectRestored(drill, w.newest())
	check(try(drill.URL(), drilled.password, func(ctx context.Context, c *clientv3.Client) {
		for range 20 {
			drilled.revision = must(c.Put(ctx, "/app/0", "drill")).Header.Revision
		}
	}))
	w.until("the drill's backup", func() bool { return drill.Logged("uploaded backup checkpoint") > 0 })
	drill.Kill()
	w.writeSome()
	w.untilShipped()

	choice := pick(w, "", history)
	m, serves := w.startRestored(w.newest(), choice)
	defer m.Kill()
	if !serves && choice != "" {
		violated("the chosen history is not restored after a drill")
	}
	if serves && w.expectRestored(m, w.newest()).revision <= drilled.revision {
		violated("a second restore reuses revisions up to %d", drilled.revision)
	}
}
