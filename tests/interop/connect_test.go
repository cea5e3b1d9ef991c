package interop

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"orrery.invalid/tests/members"
)

// watcher is an Orrery, and the tool that gives it orders about a cluster called "old".
type watcher struct {
	*cluster
	members.Tool
}

func startWatcher(t *testing.T, size int, flags ...string) *watcher {
	t.Helper()
	return startBrokenWatcher(t, size, "", flags...)
}

// startBrokenWatcher needs a build for tests if there are failpoints.
func startBrokenWatcher(t *testing.T, size int, failpoints string, flags ...string) *watcher {
	t.Helper()
	c := prepareCluster(t, orrery(t), "http", size)
	for _, m := range c.Members {
		m.Environment = []string{"FAILPOINTS=" + failpoints}
	}
	check(t, c.Start(flags...))
	if failpoints != "" && !hasFailpoints(t, c.Members[0]) {
		t.Skip("this build cannot be broken on purpose")
	}
	return &watcher{c, c.Tool()}
}

// hasFailpoints returns whether a member's build has taken up its FAILPOINTS.
func hasFailpoints(t *testing.T, m *members.Member) bool {
	return strings.Contains(logs(t, m, members.ReadyLine), "failpoint enabled")
}

func sourceAt(endpoints ...string) string {
	return "--source-endpoints=" + strings.Join(endpoints, ",")
}

// order must succeed.
func (w *watcher) order(arguments ...string) members.Report {
	w.t.Helper()
	report, err := w.Report(append(arguments, "--name=old")...)
	check(w.t, err)
	return report
}

// refuses expects one line with these words.
func (w *watcher) refuses(words string, arguments ...string) {
	w.t.Helper()
	_, err := w.Run(append(arguments, "--name=old")...)
	if err == nil || !strings.Contains(err.Error(), words) || strings.Contains(err.Error(), "\n") {
		w.t.Fatalf("%v: %v, and not %q", arguments, err, words)
	}
}

func (w *watcher) until(what string, holds func(members.Report) bool) members.Report {
	w.t.Helper()
	var report members.Report
	succeeds(w.t, what, func() (err error) {
		if report, err = w.Report("show", "--name=old"); err == nil && !holds(report) {
			err = fmt.Errorf("%+v", report)
		}
		return err
	})
	return report
}

func hasStatus(status string) func(members.Report) bool {
	return func(r members.Report) bool { return r.ConnectivityStatus == status }
}

func hasState(state string) func(members.Report) bool {
	return func(r members.Report) bool { return r.Standby.State == state }
}

func TestAClusterIsWatchedOverAndNothingChangesThere(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 3)
	client, ctx := newClient(t, old.Endpoints()...), deadline(t)
	for _, key := range []string{
		"/registry/pods/a/1", "/registry/pods/b/2", "/registry/x.io/toys/a/1", "flat", "zoo",
	} {
		must(client.Put(ctx, key, "v"))
	}
	before := must(client.Status(ctx, old.Endpoints()[0]))
	connect := []string{"connect", sourceAt(old.Endpoints()...)}
	plan := w.order(append(connect, "--dry-run")...).Steps
	expect(t, "the plan", fmt.Sprint(plan), "[Monitor old at "+old.Endpoints()[0]+".]")
	expect(t, "after a dry run", must(w.Run("list", "-o", "json")), "[]\n")

	first := w.order(connect...)
	expect(t, "the first report", fmt.Sprintln(first.ConnectivityStatus, first.Version, first.Revision,
		first.Members, first.Blockers), fmt.Sprintf("Connected %s 6 [{m0 %[1]s true}] []\n", before.Version))
	w.until("counted", func(r members.Report) bool {
		return fmt.Sprint(r.Kinds) == "[{ 2 0 0} {/registry/pods/ 2 0 0} {/registry/x.io/toys/ 1 0 0}]"
	})
	expect(t, "entries in its log", must(client.Status(ctx, old.Endpoints()[0])).RaftIndex, before.RaftIndex)
	w.until("told what is hot", func(r members.Report) bool {
		must(client.Put(ctx, "/registry/pods/hot", "v"))
		return len(r.HottestKeys) == 1 && r.HottestKeys[0].Key == "/registry/pods/hot"
	})
	for _, words := range []string{"Status        Connected", "/registry/pods/hot", "No migration blockers."} {
		expect(t, words, strings.Contains(must(w.Run("show", "-n", "old")), words), true)
	}

	// Any number, an Orrery among them; and the next leader knows them.
	must(w.Run("connect", "-n", "other", sourceAt(startCluster(t, 1).Endpoints()...)))
	w.Members[w.leader()].Kill()
	old.Members[0].Kill()
	// A check that is under way at the kill reports a reset connection; the next one is refused.
	w.until("offline with the reason", func(r members.Report) bool {
		return r.ConnectivityStatus == "Offline" && r.Reason == old.Endpoints()[0]+": connection refused"
	})
	metrics := w.Members[w.leader()].URL() + "/metrics"
	eventually(t, "a metric", func() bool {
		page := must(http.Get(metrics))
		defer page.Body.Close()
		return strings.Contains(string(must(io.ReadAll(page.Body))), `orrery_connected_cluster_up{name="old"} 0`)
	})
	old.restart(0)
	w.until("connected again", hasStatus("Connected"))
	w.refuses("pass -y", "delete")
	w.order("delete", "-y")
	w.refuses("no cluster is connected as old", "show")
	rows := strings.Split(must(w.Run("list")), "\n")
	expect(t, "what is left", fmt.Sprint(strings.Fields(rows[1])[:3], len(rows)), "[other Connected Watched] 3")
}

func TestWhatIsWrongWithAConnectionIsSaidAtOnce(t *testing.T) {
	t.Parallel()
	old, w := startEtcd(t), startWatcher(t, 1)
	address := old.Members[0].Client.Address()
	closed := must(members.Reserve())
	defer closed.Close()
	silent := must(net.Listen("tcp", members.Loopback+":0"))
	defer silent.Close()
	w.refuses("connection refused", "connect", sourceAt(closed.Address()))
	w.refuses("timed out after", "connect", sourceAt(silent.Addr().String()))
	w.refuses("is not a URL like", "connect", sourceAt("ftp://"+address))
	w.refuses("try http://", "connect", sourceAt("https://"+address), "--source-cacert="+newAuthority(t).Bundle())
	w.refuses("--source-cacert: open /missing: no such file", "connect", sourceAt(address), "--source-cacert=/missing")
	w.refuses("--proxy-http is not a URL", "connect", sourceAt(address), "--proxy-http=socks5://"+closed.Address())
	w.refuses("this cluster's own", "connect", sourceAt(w.Endpoints()...))
	_, err := w.Run("connect", "--name=a b", sourceAt(address))
	expect(t, "a bad name", strings.Contains(fmt.Sprint(err), "invalid name"), true)
	_, err = members.Tool{Binary: orrery(t), Flags: []string{"--endpoints=" + address}}.Run("list")
	expect(t, "an etcd for the Orrery", strings.Contains(fmt.Sprint(err), "must point to an Orrery"), true)
	expect(t, "by force", w.order("connect", sourceAt(closed.Address()), "--force").ConnectivityStatus, "Offline")

	w.order("connect", sourceAt(address))
	w.refuses("name of another cluster", "connect", sourceAt(startEtcd(t).Endpoints()...))
	w.refuses("connect it with --standby first", "cutover")
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
	must(connectTo(t, old.Members[0]).maintenance.Alarm(t.Context(), alarm))
	w.refuses("old has an open alarm, NOSPACE", "connect", sourceAt(address), "--standby")
	etcdctl(t, old.Endpoints(), "", "alarm", "disarm")
	etcdctl(t, w.Endpoints(), "", "put", "own", "data")
	w.refuses("has data of its own", "connect", sourceAt(address), "--standby")
}

func TestAStandbyIsNotMoreOpenThanItsSource(t *testing.T) {
	t.Parallel()
	if etcdMinor() < 5 {
		t.Skip("etcd 3.4 cannot be given users")
	}
	authority := newAuthority(t)
	client := must(authority.Issue("client"))
	old := must(authority.StartCluster(etcd(t), filepath.Join(t.TempDir(), "old"), 1, client))
	t.Cleanup(old.End)
	source := []string{sourceAt(old.Endpoints()...), "--source-cacert=" + authority.Bundle(),
		"--source-cert=" + client.Certificate, "--source-key=" + client.Key}
	const reason = "this member accepts clients without one"
	startWatcher(t, 1).refuses(reason, append([]string{"connect", "--standby"}, source...)...)

	// The users of the source protect the standby, for as long as the source has them.
	atSource := func(arguments ...string) {
		etcdctl(t, old.Endpoints(), "", append(arguments, "--cacert="+authority.Bundle(),
			"--cert="+client.Certificate, "--key="+client.Key)...)
	}
	atSource("put", "secret", "value")
	monitor := startWatcher(t, 1)
	monitor.order(append([]string{"connect"}, source...)...)
	shown := monitor.until("monitored", func(r members.Report) bool { return r.Revision > 1 })
	expect(t, "keys that are named", len(shown.Kinds)+len(shown.HottestKeys), 0)
	contains(t, fmt.Sprint(shown.Warnings), "keys are not shown")

	atSource("user", "add", "root:password")
	atSource("auth", "enable")
	w := startWatcher(t, 1)
	// The answer may come when the users of the source are in force here.
	t.Log(w.Run(append([]string{"connect", "--name=old", "--standby", "--source-user=root:password"}, source...)...))
	w.Flags = append(w.Flags, "--user=root:password")
	w.until("a standby", hasState("Standby"))
	atSource("auth", "disable", "--user=root:password")
	for _, call := range [][]string{{"get", "secret"}, {"get", "secret", "--consistency=s"}, {"put", "k", "v"}, {"lease", "list"}} {
		eventually(t, "a refusal of "+call[0], func() bool {
			output, err := printed(command(t, w.Endpoints(), "", call...))
			return err != nil && strings.Contains(output, reason)
		})
	}
	w.refuses(reason, "delete", "-y", "--force")
}

func TestASecureClusterIsReachedThroughAProxyUntilItsCertificateEnds(t *testing.T) {
	t.Parallel()
	old, w := startSecure(t, etcd(t), steady), startWatcher(t, 1)
	address, trusted := old.Members[0].Client.Address(), "--source-cacert="+old.authority.Bundle()
	showing := func(pair members.Pair, more ...string) []string {
		return append([]string{"connect", sourceAt(address), trusted,
			"--source-cert=" + pair.Certificate, "--source-key=" + pair.Key}, more...)
	}
	client := func(end time.Time) members.Pair {
		return must(old.authority.Sign(fmt.Sprint("nameless-", end.Unix()), &x509.Certificate{
			NotAfter: end, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		}))
	}
	good, root := client(time.Time{}), "--source-user=root:"+password("root")
	w.refuses("try https://", "connect", sourceAt("http://"+address))
	w.refuses("signed by unknown authority", "connect", sourceAt(address), "--source-cacert="+newAuthority(t).Bundle())
	// Older releases of Go say "bad certificate".
	w.refuses("remote error: tls: ", "connect", sourceAt(address), trusted)
	w.refuses("set --source-user", showing(good)...)
	w.refuses("authentication failed", showing(good, "--source-user=root:wrong")...)
	w.refuses("needs a user with the role root", showing(good, "--source-user=app:"+password("app"), "--standby")...)

	proxies := newAuthority(t)
	served := must(proxies.Issue("proxy"))
	shown := []tls.Certificate{must(tls.LoadX509KeyPair(served.Certificate, served.Key))}
	listener := must(tls.Listen("tcp", members.Loopback+":0", &tls.Config{Certificates: shown}))
	proxy := startProxy(t, listener, address)
	through, known := "--proxy-https=https://"+proxy.Address(), "--proxy-cert="+proxies.Bundle()
	w.refuses("proxy https://"+proxy.Address()+": tls: failed to verify", showing(good, root, through, "--proxy-cert="+old.authority.Bundle())...)
	w.order(showing(good, root, through, known, "--proxy-skip-range=10.0.0.0/8,127.0.0.0/8", "--dry-run")...)
	expect(t, "connections past the proxy", proxy.Connections(), int64(0))
	report := w.order(showing(good, root, through, known)...)
	expect(t, "connections through the proxy", proxy.Connections() > 0, true)
	expect(t, "certificates", len(report.Certificates), 3)
	told := must(w.Run("show", "-n", "old", "-o", "json"))
	defer func() {
		told += finalLog(w.Members[0])
		for _, secret := range []string{password("root"), "PRIVATE KEY"} {
			expect(t, secret+" is told", strings.Contains(told, secret), false)
		}
	}()

	ended := w.order(showing(client(time.Now().Add(-time.Minute)), root, "--force")...)
	expect(t, ended.Reason, ended.ConnectivityStatus, "Expired")
	renewed := w.order(showing(good, root)...)
	expect(t, "with a new one", renewed.ConnectivityStatus, "Connected")
	expect(t, "blockers", slices.Equal(renewed.Blockers, nil), true)

	if etcdMinor() < 5 {
		// etcd 3.4 does not tell whether its users would protect a standby.
		w.refuses("this member accepts clients without one", showing(good, root, through, known, "--standby")...)
		return
	}
	// The answer may come when the users of the source are in force here.
	t.Log(w.Run(showing(good, root, through, known, "--name=old", "--standby")...))
	w.Flags = append(w.Flags, "--user=root:"+password("root"))
	w.until("a standby", hasState("Standby"))
	w.order("cutover", "--quiet-for=0s")
	etcdctl(t, w.Endpoints(), "", "put", "moved", "v", "--user=root:"+password("root"))
	w.order("rollback")
}
