package recovery

// Restore, undo and diff, each checked against the model.

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// moment is a value for --to, with the versions that are a correct answer to it.
type moment struct {
	kind, text string
	versions   []version
}

func (w *world) newest() moment { return moment{"to the end", "", w.past[w.shipped:]} }

func (w *world) byTime(at int) moment {
	return moment{"by time", w.past[at].at.UTC().Format(time.RFC3339Nano), w.past[at : at+1]}
}

// byRevision means the last version of a revision, as far as the backup may have come.
func (w *world) byRevision(at int) moment {
	revision := w.past[at].revision
	first := slices.IndexFunc(w.past, func(v version) bool { return v.revision == revision })
	last := first
	for last+1 < len(w.past) && w.past[last+1].revision == revision {
		last++
	}
	return moment{"by revision", fmt.Sprint(revision), w.past[min(last, max(first, w.shipped)) : last+1]}
}

func (w *world) anyMoment() moment {
	var timed []int
	for at, v := range w.past {
		if !v.at.IsZero() {
			timed = append(timed, at)
		}
	}
	return pick(w, w.byTime, w.byTime, w.byRevision)(pick(w, timed...))
}

func (w *world) untilShipped() {
	revision := w.now().revision
	var status members.BackupStatus
	if !within(patience, func() bool {
		status, _ = report[members.BackupStatus](w, "backup", "status")
		return status.Restorable.Revision >= revision
	}) {
		violated("the backup is stuck before revision %d: %+v", revision, status)
	}
	w.shipped = slices.IndexFunc(w.past, func(v version) bool { return v.revision == revision })
}

func (w *world) outcome(command string, to moment, output string, ok bool) {
	w.note("%s %s %s: %s", command, to.kind, to.text, strings.TrimSpace(output))
	count(command + " " + to.kind + map[bool]string{true: " done", false: " refused"}[ok])
}

func (w *world) restoreAny() {
	if w.coin() {
		w.untilShipped()
	}
	w.restore(pick(w, w.newest(), w.anyMoment(), w.anyMoment(), w.anyMoment()))
}

// restore names the cluster's history, and says whether it was carried out.
func (w *world) restore(to moment) bool {
	if status, _ := report[members.BackupStatus](w, "backup", "status"); status.History != "" {
		return w.restoreWith(to, "--history="+status.History)
	}
	return w.restoreWith(to)
}

func (w *world) restoreWith(to moment, flags ...string) bool {
	m := w.prepare("ORRERY_BIN", "restored", 1).Members[0]
	if to.text != "" {
		flags = append(flags, "--to="+to.text)
	}
	output, ok := w.tool(slices.Concat([]string{"backup", "restore", "--encrypt-with=none"}, flags, w.backup, bootstrapOf(m))...)
	w.outcome("restore", to, strings.Split(output, "The revision is bumped")[0], ok)
	dir := m.Argument("--data-dir")
	if _, err := os.Stat(dir); !ok {
		if err == nil {
			violated("a restore has failed, and left its directory")
		}
		return false
	}
	defer os.RemoveAll(dir)
	leak := fileWith(dir, firstPassword)
	w.restart(m)
	defer m.Kill()
	w.expectRestored(m, to)
	if leak != "" {
		violated("the source's password is in %s", leak)
	}
	return true
}

// expectRestored requires one of the moment's states at m, and returns its version with m's revision.
func (w *world) expectRestored(m *members.Member, to moment) version {
	var wrong any
	for _, v := range to.versions {
		var found state
		if err := try(m.URL(), v.password, func(ctx context.Context, c *clientv3.Client) {
			found, v.revision = readState(ctx, c), must(c.Get(ctx, "none")).Header.Revision
		}); err != nil {
			wrong = err
			continue
		}
		if maps.Equal(found, v.state) {
			return v
		}
		wrong = found.differing(v.state)
	}
	violated("a restore %s %s gives %v", to.kind, to.text, wrong)
	return version{}
}

func fileWith(dir, text string) (found string) {
	check(filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() && bytes.Contains(must(os.ReadFile(path)), []byte(text)) {
			found = path
		}
		return err
	}))
	return found
}

var onlyLeasesAreGone = regexp.MustCompile(`(?m)^Error: cannot be restored: its lease[^;\n]*(; and \d+ more)?$`)

func (w *world) undoAny() { w.undo(w.anyMoment(), w.coin()) }

func (w *world) undo(to moment, deletesNew bool) bool {
	order := append([]string{"undo", "--prefix=/app/", "-y", "--to=" + to.text}, w.backup...)
	if deletesNew {
		order = append(order, "--delete-new")
	}
	output, ok := w.order(order...)
	w.outcome("undo", to, output, ok)
	// Keys whose leases are gone make it fail, after it has written all others.
	lacksLeases := onlyLeasesAreGone.MatchString(output) && !strings.Contains(output, "\nleft ")
	if ok = ok || lacksLeases; ok {
		then := to.versions[0].state.under("key /app/")
		w.record(func(s state) {
			for name := range s.under("key /app/").differing(then) {
				switch content := then[name]; {
				case content == "" && deletesNew:
					delete(s, name)
				case content != "" && (leaseOf(content) == "lease 0" || s[leaseOf(content)] != ""):
					s[name] = content
				}
			}
		})
	}
	w.expectCurrent("after an undo " + to.kind)
	return ok
}

var diffLine = regexp.MustCompile(`(?m)^(?:created|changed|deleted) +(\S+)$`)

func (w *world) diffAny() {
	from := w.anyMoment()
	output, ok := w.order(append([]string{"diff", "--prefix=/app/", "--keys-only", "--from=" + from.text}, w.backup...)...)
	w.outcome("diff", from, output, ok)
	var named []string
	for _, line := range diffLine.FindAllStringSubmatch(output, -1) {
		named = append(named, "key "+line[1])
	}
	expected := w.now().state.under("key /app/").differing(from.versions[0].state.under("key /app/"))
	if ok && !slices.Equal(named, slices.Sorted(maps.Keys(expected))) {
		violated("a diff %s names %v, not %v", from.kind, named, expected)
	}
}

// finish requires the commands to work once the faults are over: refusing everything would pass otherwise.
func (w *world) finish() {
	w.correctClocks()
	if !within(patience, func() bool {
		w.writeSome()
		then := w.byTime(len(w.past) - 1)
		w.writeSome()
		w.untilShipped()
		return w.restore(then) && w.undo(then, true)
	}) {
		violated("recent times are refused without any fault")
	}
	if !w.restore(w.byRevision(w.kept)) {
		violated("the backup has lost revision %d within its retention", w.past[w.kept].revision)
	}
	w.expectRestart()
	w.expectRestoreWithKeptKeys()
	w.expectAudited()
	w.expectEncrypted()
	if w.stage == moved {
		w.rollBack()
	}
}
