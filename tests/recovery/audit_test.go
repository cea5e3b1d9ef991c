package recovery

// The audit logs and origins of a run.

import (
	"reflect"
	"slices"
	"strings"

	"orrery.invalid/tests/members"
)

// rotateAudit rotates a member's audit files, at times while it is stopped.
func (w *world) rotateAudit() {
	m, isStopped := w.victim(w.stores), w.coin()
	if isStopped {
		m.Process.Stop()
	}
	check(m.RotateAudit())
	if isStopped {
		w.restart(m)
	}
	w.writeSome()
}

// expectAudited requires one line for each revision that the client has made, the same on all members.
func (w *world) expectAudited() {
	w.put("/app/0", "last", 0)
	agreed := map[int64]members.AuditLine{}
	for _, m := range w.stores {
		var lines []members.AuditLine
		w.until("the audit log of "+m.Name, func() bool {
			lines = must(m.AuditLines("changes"))
			if len(lines) > 0 && lines[len(lines)-1].Revision >= w.now().revision {
				return true
			}
			// A further change shows whether the log has merely skipped the last one.
			w.grant()
			return false
		})
		if output, ok := w.tool("audit", "verify", m.Argument("--audit-log-dir")); !ok {
			violated("the audit log of %s is broken: %s", m.Name, output)
		}
		for _, line := range lines {
			if line.Event == "gap" && w.replaced[m] {
				continue
			}
			if other, known := agreed[line.Sequence]; line.Event != "change" || known && !reflect.DeepEqual(other, line) {
				violated("the audit log of %s has %+v, and another %+v", m.Name, line, other)
			}
			agreed[line.Sequence] = line
		}
		if text := string(m.AuditText("changes")) + string(m.AuditText("events")); strings.Contains(text, "password-") {
			violated("the audit log of %s has a password", m.Name)
		}
	}
	w.expectLines(agreed)
	w.expectSameBlame()
}

// expectLines looks for the line of each put that the cluster has acknowledged.
func (w *world) expectLines(lines map[int64]members.AuditLine) {
	for _, put := range w.puts {
		found := 0
		for _, line := range lines {
			isOwn := line.Operation == "mirror" || line.Address != ""
			if line.Revision == put.revision && slices.Contains(line.Put, put.key) && isOwn {
				found++
			}
		}
		if found != 1 {
			violated("the audit log has %d lines for %+v", found, put)
		}
	}
}

func (w *world) expectSameBlame() {
	asked, first := w.asked, ""
	defer func() { w.asked = asked }()
	for _, w.asked = range w.stores {
		blame := w.succeed("blame", "--prefix=/app/", "--output=json")
		if first == "" {
			first = blame
		} else if blame != first {
			violated("%s blames %s, and another member %s", w.asked.Name, blame, first)
		}
	}
}
