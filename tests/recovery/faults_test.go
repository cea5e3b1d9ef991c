package recovery

// Faults of members, their clocks, and the backup's target.

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/objects"
)

// victim is the leader or one of these members. Clients move to another.
func (w *world) victim(among []*members.Member) *members.Member {
	m := pick(w, w.leader(), pick(w, among...))
	w.avoid(m)
	return m
}

func (w *world) avoid(m *members.Member) {
	w.asked = pick(w, slices.DeleteFunc(slices.Clone(w.stores), func(other *members.Member) bool { return other == m })...)
	w.note("%s is affected; clients use %s", m.Name, w.asked.Name)
}

func (w *world) killMember() {
	m := w.victim(w.cluster.Members)
	m.Kill()
	w.writeSome()
	w.restart(m)
}

func (w *world) restartAll() {
	w.note("all members restart")
	for _, m := range w.cluster.Members {
		m.Kill()
	}
	check(w.cluster.Start())
}

// partition refuses the connections to a member. It is frozen too if it leads, or its own would still work.
func (w *world) partition() {
	m := w.victim(w.cluster.Members)
	if m == w.leader() {
		m.Process.Send(syscall.SIGSTOP)
	}
	w.peerLinks[m].Cut(true)
	w.writeSome()
	m.Process.Send(syscall.SIGCONT)
	w.diffAny()
	w.peerLinks[m].Cut(false)
}

func (w *world) loseDisk() { w.replace(w.victim(w.stores)) }

// replace has a member join anew with an empty directory.
func (w *world) replace(m *members.Member) {
	m.Kill()
	w.replaced[m] = true
	check(os.RemoveAll(m.Argument("--data-dir")))
	var urls []string
	for _, l := range w.peerLinks {
		urls = append(urls, "http://"+l.Address())
	}
	m.Set("--join", strings.Join(urls, ","))
	w.restart(m)
	w.until("the member to vote", func() bool { return m.Logged("finished joining the cluster") > 0 })
}

func clockFile(m *members.Member) string { return m.Log + ".clock" }

// setClock writes in place, because the member has mapped the file.
func (w *world) setClock(m *members.Member, offset time.Duration) {
	file := must(os.OpenFile(clockFile(m), os.O_CREATE|os.O_WRONLY, 0o600))
	defer file.Close()
	check(binary.Write(file, binary.LittleEndian, int64(offset)))
}

// stepClock makes one clock wrong, for some writes or until the next such step.
func (w *world) stepClock() {
	w.correctClocks()
	m := pick(w, w.leader(), pick(w, w.cluster.Members...))
	offset := pick(w, 5*time.Second, time.Minute, 30*24*time.Hour) * pick[time.Duration](w, 1, -1)
	w.note("the clock of %s steps by %v", m.Name, offset)
	w.setClock(m, offset)
	w.writeSome()
	w.writeSome()
	if w.coin() {
		w.correctClocks()
	}
}

func (w *world) correctClocks() {
	for _, m := range w.cluster.Members {
		w.setClock(m, 0)
	}
}

// corruptMember has a member store a wrong value. It runs for long enough to write a checkpoint, and is replaced.
func (w *world) corruptMember() {
	w.disconnect()
	m := w.victim(w.stores)
	// It must not replay the put of an earlier such step, or it is outvoted and stops before it can lead. So it
	// catches up, and a graceful stop flushes its state.
	w.call(m.URL, func(ctx context.Context, c *clientv3.Client) { must(c.Get(ctx, "/corrupt/")) })
	m.Process.Stop()
	sound := m.Environment
	m.Environment = append(slices.Clone(sound), "FAILPOINTS=value-changed=return;"+w.failpoints)
	w.restart(m)
	if w.random.IntN(4) > 0 {
		w.call(func() string { return w.leader().URL() }, func(ctx context.Context, c *clientv3.Client) {
			must(c.MoveLeader(ctx, must(c.Status(ctx, m.URL())).Header.MemberId))
		})
	}
	w.put(fmt.Sprint("/corrupt/", w.next()), "to be changed", clientv3.NoLease)
	for range 6 {
		w.writeSome()
	}
	w.restore(w.newest())
	m.Environment = sound
	w.replace(m)
}

func (w *world) targetOutage() {
	w.target.Be(pick(w, objects.Gone, objects.Gone, objects.Slow))
	w.writeSome()
	during := w.byTime(len(w.past) - 1)
	w.writeSome()
	if w.coin() {
		w.restartAll()
	}
	w.target.Be(objects.Honest)
	if w.coin() {
		w.untilShipped()
	}
	w.restore(during)
}

func (w *world) emptyTarget() {
	w.untilShipped()
	check(w.target.Empty())
	w.shipped = 0
	if _, ok := w.order("backup", "status"); ok && !w.restore(w.newest()) {
		violated("backup status succeeds, and nothing can be restored")
	}
	w.writeSome()
	w.untilShipped()
	w.kept = w.shipped
}

// runTwin restores a snapshot elsewhere with the cluster's own flags, so with its cluster id and its target.
func (w *world) runTwin() {
	twin := w.prepare("ORRERY_BIN", "twin", 1).Members[0]
	for _, flag := range bootstrapFlags[1:] {
		twin.Set(flag, w.asked.Argument(flag))
	}
	restore := append([]string{"snapshot", "restore", w.saveSnapshot(w.endpoint)}, bootstrapOf(twin)...)
	if output, ok := w.tool(restore...); !ok {
		panic(output)
	}
	twin.Arguments = slices.Concat(twin.Arguments, w.backup, []string{"--force-new-cluster", "--backup-trial-interval=1s", "--backup-retention-days=0"})
	twin.Environment = []string{"FAILPOINTS=" + w.failpoints}
	// As in another network: until it has dropped the other members from its list, it must not reach them.
	for _, l := range w.peerLinks {
		l.Cut(true)
	}
	w.restart(twin)
	for _, l := range w.peerLinks {
		l.Cut(false)
	}
	for range 12 {
		w.call(twin.URL, func(ctx context.Context, c *clientv3.Client) { must(c.Put(ctx, "/app/0", "twin")) })
	}
	w.until("the twin's trial restore", func() bool { return twin.Logged("backup restore test passed") > 0 })
	w.writeSome()
	twin.Kill()
	w.untilShipped()
	w.restoreWith(w.newest())
}
