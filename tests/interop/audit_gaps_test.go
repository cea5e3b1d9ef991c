package interop

// The audit log is complete, or says where it is not.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

func (a audited) verified() string {
	m := a.Members[0]
	return must(members.Tool{Binary: m.Path}.Do("audit", "verify", m.Argument("--audit-log-dir")))
}

func TestRotatedAuditLogVerifiesFromItsFirstLine(t *testing.T) {
	t.Parallel()
	a, ctx := startAudited(t, 1), deadline(t)
	client, m := newClient(t, a.Endpoints()...), a.Members[0]
	must(a.Do("audit", "enable"))
	for _, key := range []string{"a", "b", "c"} {
		must(client.Put(ctx, key, "1"))
		lines := a.caughtUp(m, key)
		expect(t, "a line has its history", lines[0].History != "", true)
		check(t, m.RotateAudit())
	}
	run(t, "gzip", must(filepath.Glob(m.Argument("--audit-log-dir")+"/*.1"))...)
	contains(t, a.verified(), "changes: lines 1 to ")
	files := must(filepath.Glob(m.Argument("--audit-log-dir") + "/changes-*.gz"))
	check(t, os.Remove(files[len(files)-1]))
	_, err := members.Tool{Binary: m.Path}.Do("audit", "verify", m.Argument("--audit-log-dir"))
	contains(t, fmt.Sprint(err), "cut off")
}

func TestWatchesThatWereOpenAreAudited(t *testing.T) {
	t.Parallel()
	a, ctx := startAudited(t, 1), deadline(t)
	client := newClient(t, a.Endpoints()...)
	for _, key := range []string{"first", "second", "never"} {
		<-client.Watch(ctx, key, clientv3.WithCreatedNotify())
	}
	must(a.Do("audit", "enable", "--reads=first"))
	a.logs("events", `"read".*"Watch".*"first"`)
	must(a.Do("audit", "enable", "--reads=first,second"))
	a.logs("events", `"read".*"Watch".*"second"`)
	expect(t, "reads", strings.Count(string(a.Members[0].AuditText("events")), `"read"`), 2)
}

func TestStopWritesAllEventsAndACrashIsRecorded(t *testing.T) {
	t.Parallel()
	a, ctx := startAudited(t, 1), deadline(t)
	client, m := newClient(t, a.Endpoints()...), a.Members[0]
	must(a.Do("audit", "enable", "--reads=secret"))
	for range 10 {
		must(client.Get(ctx, "secret"))
	}
	m.Process.Stop()
	expect(t, "reads", strings.Count(string(m.AuditText("events")), `"read"`), 10)
	a.restart(0)
	a.logs("events", `"stopped".*\n.*"started"`)
	m.Kill()
	a.restart(0)
	a.logs("events", `"interrupted"`)
	expect(t, "crashes", strings.Count(a.verified(), "no orderly stop"), 1)
}

func TestHistoryWithoutAuditingIsReported(t *testing.T) {
	t.Parallel()
	a := startAudited(t, 1)
	must(a.Do("audit", "enable"))
	a.Members[0].Process.Stop()
	check(t, os.RemoveAll(a.Members[0].Argument("--data-dir")))
	a.restart(0)
	a.logs("changes", `"reset"`)
	eventually(t, "a finding", func() bool {
		screen, _ := a.Do("status")
		return strings.Contains(screen, "Auditing has ended")
	})
	must(a.Do("audit", "enable"))
	a.logs("changes", `"reset".*\n.*"sequence":1,`)
	succeeds(t, "a healthy audit log", func() error { _, err := a.Do("audit", "status"); return err })
}

func TestAuditStatusNamesAMemberThatIsDown(t *testing.T) {
	t.Parallel()
	a := startAudited(t, 3)
	must(a.Do("audit", "enable"))
	a.Members[2].Process.Stop()
	_, err := a.Do("audit", "status")
	contains(t, fmt.Sprint(err), "m2: no response")
}
