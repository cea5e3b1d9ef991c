package interop

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"orrery.invalid/tests/members"
)

// audited is a cluster whose members have --audit-log-dir. Auditing is not enabled yet.
type audited struct {
	*cluster
	members.Tool
}

func startAudited(t *testing.T, size int, flags ...string) audited {
	c := prepareCluster(t, orrery(t), "http", size)
	for _, m := range c.Members {
		m.Audit()
	}
	check(t, c.Start(flags...))
	return audited{c, c.Tool()}
}

// caughtUp returns the changes of a member, once its log has a line with the key.
func (a audited) caughtUp(m *members.Member, key string) (lines []members.AuditLine) {
	a.t.Helper()
	eventually(a.t, m.Name+" logs "+key, func() bool {
		lines = must(m.AuditLines("changes"))
		return slices.ContainsFunc(lines, func(l members.AuditLine) bool { return slices.Contains(l.Put, key) })
	})
	must(members.Tool{Binary: m.Path}.Do("audit", "verify", m.Argument("--audit-log-dir")))
	return lines
}

// logs waits until some member has a line that matches each pattern.
func (a audited) logs(stream string, patterns ...string) {
	a.t.Helper()
	for _, pattern := range patterns {
		expression := regexp.MustCompile(pattern)
		eventually(a.t, pattern, func() bool {
			return slices.ContainsFunc(a.Members, func(m *members.Member) bool { return expression.Match(m.AuditText(stream)) })
		})
	}
}

func (a audited) omits(texts ...string) {
	a.t.Helper()
	for _, m := range a.Members {
		for _, text := range texts {
			expect(a.t, text+" is logged", bytes.Contains(append(m.AuditText("changes"), m.AuditText("events")...), []byte(text)), false)
		}
	}
}

func TestBlameNamesCertificatesAndLeases(t *testing.T) {
	t.Parallel()
	c, ca, ctx := prepareCluster(t, orrery(t), "https", 3), newAuthority(t), deadline(t)
	admin := must(ca.Issue("admin"))
	check(t, c.Start(append(ca.MemberFlags(must(ca.Issue("member"))), "--enable-ui")...))
	tool := c.Tool("--cacert="+ca.Bundle(), "--cert="+admin.Certificate, "--key="+admin.Key)
	web := newClientWith(t, clientv3.Config{Endpoints: c.Endpoints(), TLS: clientTLS(ca, "<web>")})
	start := must(web.Put(ctx, "app/old", "1")).Header.Revision
	_, err := tool.Do("blame", "app/old")
	contains(t, fmt.Sprint(err), "auditing had not been enabled")

	must(tool.Do("audit", "enable"))
	must(web.Put(ctx, "app/kept", `{"metadata":{"managedFields":[{"manager":"kubectl","time":"2026"},{"manager":"x","time":"2025"}]}}`))
	must(web.Put(ctx, "app/gone", "1"))
	lease := putExpiring(t, web, "app/leased")
	etcdctl(t, c.Endpoints(), "", slices.Concat(tool.Flags[1:], []string{"del", "app/gone"})...)
	eventually(t, "the expiry", func() bool { return must(web.Get(ctx, "app/leased")).Count == 0 })

	blame := must(tool.Do("blame", "--prefix", "app/"))
	for _, row := range []string{
		`app/gone +deleted +[67] +20\S+Z +certificate admin +127.0.0.1:\d+`,
		`app/kept +created +3 +20\S+Z +certificate <web>, manager kubectl +127.0.0.1:\d+`,
		fmt.Sprintf(`app/leased +deleted +\d+ +\S+ +lease %x expired +-`, lease),
		`app/old +created +2 +- +unknown: auditing was off`,
	} {
		expect(t, row+" in\n"+blame, regexp.MustCompile(row).MatchString(blame), true)
	}
	for _, m := range c.Members {
		one := members.Tool{Binary: m.Path, Flags: append(tool.Flags[1:4:4], "--endpoints="+m.URL())}
		expect(t, "the answer of "+m.Name, must(one.Do("blame", "app/", "--prefix")), blame)
	}
	contains(t, must(tool.Do("history", "app/gone")), "created (certificate <web>, from 127.0.0.1:", "deleted (certificate admin, from")
	contains(t, must(tool.Do("diff", "--prefix=app/", fmt.Sprint("--from=", start))), "created  app/kept\n    (certificate <web>, from")
	contains(t, must(tool.Do("blame", "app/gone", "--at=4", "--output=json")), `"certificate":"<web>"`)
	html := run(t, "curl", "-sf", "--noproxy", "*", "--cacert", ca.Bundle(), "--cert", admin.Certificate, "--key", admin.Key,
		c.Endpoints()[0]+"/ui/history?key=app/kept")
	contains(t, html, "certificate &lt;web&gt;, from")

	// The author of a current value outlasts compaction.
	must(web.Compact(ctx, must(web.Put(ctx, "other", "1")).Header.Revision, clientv3.WithCompactPhysical()))
	contains(t, must(tool.Do("blame", "app/kept")), "certificate <web>")
	_, err = tool.Do("blame", "app/gone")
	contains(t, fmt.Sprint(err), "deleted before the last compaction")
}

func TestAuditLogHasChangesAndEventsButNoSecret(t *testing.T) {
	t.Parallel()
	c, ctx := prepareCluster(t, orrery(t), "https", 3), deadline(t)
	s := secure{cluster: c, authority: newAuthority(t)}
	for _, m := range c.Members {
		m.Audit()
	}
	c.TLS = clientTLS(s.authority, "")
	check(t, c.Start(append(s.authority.MemberFlags(must(s.authority.Issue("member"))), "--bcrypt-cost=4")...))
	pair := s.authority.Pair("client-")
	a := audited{c, c.Tool("--cacert="+s.authority.Bundle(), "--cert="+pair.Certificate, "--key="+pair.Key, "--user=root:"+password("root"))}
	must(a.Do("audit", "enable", "--reads=app/private/"))
	s.enableAuth(t)
	root, app := s.as(t, "root"), s.as(t, "app")

	must(app.Put(ctx, "app/private/a", "planted-value"))
	must(app.Get(ctx, "app/public"))
	must(app.Get(ctx, "app/", clientv3.WithPrefix()))
	must(app.Txn(ctx).Then(clientv3.OpGet("app/private/in-txn")).Commit())
	<-app.Watch(ctx, "app/private/watched", clientv3.WithCreatedNotify())
	check(t, concurrency.NewMutex(must(concurrency.NewSession(app)), "app/lock").Lock(ctx))
	_, _ = app.Put(ctx, "app/b", "planted-value", clientv3.WithLease(99))
	_, _ = app.Put(ctx, "bank/put", "planted-value")
	_, _ = app.Get(ctx, "bank/get")
	_, _ = app.Txn(ctx).Then(clientv3.OpPut("app/permitted", ""), clientv3.OpPut("bank/txn", "")).Commit()
	_, _ = c.Tool(append(a.Flags[1:4:4], "--user=app:"+password("app"))...).Do("status")
	stranger := s.authority.Trusting()
	stranger.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		pair := must(newAuthority(t).Issue("stranger"))
		certificate, err := tls.LoadX509KeyPair(pair.Certificate, pair.Key)
		return &certificate, err
	}
	if conn, err := tls.Dial("tcp", c.Members[0].Client.Address(), stranger); err == nil {
		_, _ = conn.Read(make([]byte, 1))
		conn.Close()
	}
	_, _ = app.MemberRemove(ctx, 1)
	_, _ = app.Authenticate(ctx, "app", "planted-password")
	_, _ = app.Authenticate(ctx, "planted-password", "app")
	token := must(app.Authenticate(ctx, "app", password("app"))).Token
	check(t, must(root.Snapshot(ctx)).Close())
	if conn, err := tls.Dial("tcp", c.Members[0].Client.Address(), s.authority.Trusting()); err == nil {
		_, _ = conn.Read(make([]byte, 1))
		conn.Close()
	}
	must(a.Throughput("set --observe"))
	a.logs("events",
		`"read".*"Range","user":"app".*"key":"app/","rangeEnd":"app0"`, `"read".*"Txn","user":"app".*in-txn`, `"read".*"Watch".*watched`,
		`"denied".*"Put","user":"app","address":"127.0.0.1:.*bank/put`, `"denied".*"Range".*bank/get`, `"denied".*"MemberRemove","user":"app"`,
		`"login-failed".*"user":"app"`, `"login-failed".*"Authenticate","address"`, `"login".*"user":"root"`,
		`"denied".*"Txn".*bank/txn`, `"denied".*"Diagnose","user":"app"`, `"tls-failed".*"certificate":"stranger"`,
		`"request".*"Snapshot","user":"root"`, `"tls-failed".*"address":"127.0.0.1:`)
	must(a.Do("audit", "disable"))
	must(app.Put(ctx, "app/private/unaudited", "1"))
	must(app.Get(ctx, "app/private/unaudited"))
	must(a.Do("audit", "enable"))
	must(app.Put(ctx, "app/last", "1"))
	a.logs("changes",
		`"sequence":1,.*"audit_set","address":"127.0.0.1:.*"enabled, reads`, `"user_add".*"subject":"app"`, `"auth_enable"`,
		`"role_grant_permission".*app: READWRITE`, `"put","user":"app".*"put":\["app/private/a"\]`, `"txn","user":"app".*app/lock/`,
		`"subject":"app/b","error":"LeaseNotFound`, `"budgets_set","user":"root".*"subject":"tenants`, `"audit_set","user":"root".*"disabled"`)
	first := a.caughtUp(c.Members[0], "app/last")
	for _, m := range c.Members[1:] {
		expect(t, m.Name+" has the same changes", reflect.DeepEqual(a.caughtUp(m, "app/last"), first), true)
	}
	a.omits("planted", "password of", "$2", strings.Split(token, ".")[0], "app/public", "unaudited")
	contains(t, must(a.Do("audit", "status")), `Reads are logged under ["app/private/"]`)
}

func TestEveryWriteHasOneLineAcrossKillsAndCompactions(t *testing.T) {
	t.Parallel()
	a, ctx := startAudited(t, 3), deadline(t)
	stop, writers, acknowledged := make(chan struct{}), sync.WaitGroup{}, sync.Map{}
	var writes atomic.Int64
	for _, endpoint := range a.Endpoints() {
		client := newClient(t, endpoint)
		writers.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
				}
				if put, err := client.Put(ctx, fmt.Sprint("k", n%3), "v"); err == nil {
					acknowledged.Store(put.Header.Revision, fmt.Sprint("k", n%3))
					writes.Add(1)
					if n%20 == 0 {
						_, _ = client.Compact(ctx, put.Header.Revision)
					}
				} else {
					expect(t, "a write fails for its origin", strings.Contains(err.Error(), "audit"), false)
				}
			}
		})
	}
	// Some writes are under way while auditing is enabled.
	must(a.Do("audit", "enable"))
	for round := range 6 {
		wanted := writes.Load() + 60
		eventually(t, "writes", func() bool { return writes.Load() >= wanted })
		a.Members[round%3].Kill()
		a.restart(round % 3)
	}
	close(stop)
	writers.Wait()
	must(newClient(t, a.Endpoints()...).Put(ctx, "last", "v"))
	lines := a.caughtUp(a.Members[0], "last")
	logged := map[int64]string{}
	for at, line := range lines {
		expect(t, "the sequence", line.Sequence, int64(at+1))
		if line.Operation == "put" {
			expect(t, "a put without an address", line.Address == "", false)
			logged[line.Revision] += line.Put[0]
		}
	}
	for revision, key := range acknowledged.Range {
		if revision.(int64) > lines[0].Revision {
			expect(t, fmt.Sprint("the key of revision ", revision), logged[revision.(int64)], key.(string))
		}
	}
	for _, m := range a.Members[1:] {
		expect(t, m.Name+" has the same changes", reflect.DeepEqual(a.caughtUp(m, "last")[:len(lines)], lines), true)
	}
}

func TestUnwritableAuditLogIsReportedAndLosesNothing(t *testing.T) {
	t.Parallel()
	a, ctx := startAudited(t, 1), deadline(t)
	client, dir := newClient(t, a.Endpoints()...), a.Members[0].Argument("--audit-log-dir")
	check(t, os.Remove(dir))
	check(t, os.WriteFile(dir, nil, 0o600))
	must(a.Do("audit", "enable"))
	must(client.Put(ctx, "a", "1"))
	must(client.Delete(ctx, "a"))
	_, err := client.Compact(ctx, must(client.Put(ctx, "last", "1")).Header.Revision, clientv3.WithCompactPhysical())
	fails(t, err, "compaction waits for the audit log")
	eventually(t, "a finding", func() bool {
		screen, _ := a.Do("status")
		return strings.Contains(screen, "The audit log of m0 fails")
	})
	_, err = a.Do("audit", "status")
	contains(t, fmt.Sprint(err), "cannot write")
	contains(t, page(t, a.Endpoints()[0]+"/metrics"), "orrery_audit_log_failing 1", "etcd_debugging_mvcc_db_compaction_last 0\n")
	check(t, os.Remove(dir))
	a.caughtUp(a.Members[0], "last")
	a.logs("changes", `"put":\["a"\]`, `"deleted":\["a"\]`)
	eventually(t, "the compaction", func() bool { return a.Members[0].Logged("finished scheduled compaction") == 1 })
	eventually(t, "a healthy status", func() bool { _, err := a.Do("status"); return err == nil })
}

func TestVerifyFindsChangedLines(t *testing.T) {
	t.Parallel()
	a := startAudited(t, 1, "--audit-log-stdout")
	must(a.Do("audit", "enable"))
	for _, key := range []string{"a", "b", "last"} {
		must(newClient(t, a.Endpoints()...).Put(deadline(t), key, "1"))
	}
	a.caughtUp(a.Members[0], "last")
	text := string(a.Members[0].AuditText("changes"))
	lines := slices.Collect(strings.Lines(text))
	eventually(t, "the copy on standard output", func() bool { return a.Members[0].Logged(lines[len(lines)-1]) == 1 })
	verify := func(content string, flags ...string) string {
		file := filepath.Join(t.TempDir(), "copy")
		check(t, os.WriteFile(file, []byte(content), 0o600))
		output, err := members.Tool{Binary: orrery(t), Flags: flags}.Do("audit", "verify", file)
		return fmt.Sprint(output, err)
	}
	hash := "--hash=" + regexp.MustCompile("[0-9a-f]{64}").FindString(verify(text))
	contains(t, verify("\ufeff"+strings.ReplaceAll(text, "\n", "\r\n"), hash), "are intact")
	contains(t, verify(strings.Replace(text, `["a"]`, `["x"]`, 1)), "the hash of the previous line does not match")
	contains(t, verify(lines[0]+lines[2]), "line 2: line 3 of the stream follows line 1")
	contains(t, verify(lines[0]+lines[1], hash), "rewritten or cut off")
	contains(t, verify("something else\n"), "line 1: not a line of an audit log")
	contains(t, verify(""), "found no line")
}

func TestBackupKeepsOriginsAndARestoredClusterKeepsAuditing(t *testing.T) {
	t.Parallel()
	b, ctx := startBackedUp(t, 1, "", nil), deadline(t)
	must(b.Tool().Do("audit", "enable"))
	created := fmt.Sprint(must(b.client.Put(ctx, "gone", "1")).Header.Revision)
	must(b.client.Delete(ctx, "gone"))
	must(b.client.Compact(ctx, b.fill("kept", 2, 1), clientv3.WithCompactPhysical()))
	b.shipped()
	tool := b.Tool(b.from...)
	contains(t, must(tool.Do("history", "gone", "--since="+created)), "created (anonymous, from 127.", "deleted (anonymous, from 127.")
	contains(t, must(tool.Do("blame", "gone", "--at="+created)), "created", "anonymous")

	client := b.restored(3)
	must(client.Put(ctx, "kept9", "1"))
	restored := members.Tool{Binary: tool.Binary, Flags: []string{"--endpoints=" + client.Endpoints()[0]}}
	expect(t, "keys with an origin", strings.Count(must(restored.Do("blame", "--prefix=kept")), "anonymous"), 3)
}
