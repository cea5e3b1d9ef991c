package interop

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// resize emulates a screen of this width, which is a phone's below 500 pixels.
func (b *browser) resize(width int) {
	b.devtools("Emulation.setDeviceMetricsOverride", map[string]any{"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width < 500})
}

// checkLayouts checks the open page in both colour schemes, from phone to desktop. It saves
// screenshots in the directory SCREENSHOTS, if that is set.
func (b *browser) checkLayouts(name string) {
	b.t.Helper()
	backgrounds := map[any]bool{}
	for _, scheme := range []string{"light", "dark"} {
		feature := map[string]any{"name": "prefers-color-scheme", "value": scheme}
		b.devtools("Emulation.setEmulatedMedia", map[string]any{"features": []any{feature}})
		backgrounds[b.eval("getComputedStyle(document.body).backgroundColor")] = true
		for _, width := range []int{360, 800, 1440} {
			b.resize(width)
			what := fmt.Sprintf("%s-%s-%d", name, scheme, width)
			expect(b.t, what+" scrolls sideways", b.eval("document.documentElement.scrollWidth").(float64) > float64(width), false)
			if dir := os.Getenv("SCREENSHOTS"); dir != "" {
				shot := b.devtools("Page.captureScreenshot", map[string]any{"captureBeyondViewport": true})
				image := must(base64.StdEncoding.DecodeString(shot.(map[string]any)["data"].(string)))
				check(b.t, os.WriteFile(filepath.Join(dir, what+".png"), image, 0o644))
			}
		}
	}
	expect(b.t, name+": colour schemes", len(backgrounds), 2)
	expect(b.t, name+": other resources", b.eval("performance.getEntriesByType('resource').filter(it => it.name != location.href).length"), 0.0)
}

func TestWebUIInABrowser(t *testing.T) {
	ui := startBrowser(t)
	ui.resize(1440)
	b, ctx := startBackedUp(t, 3, "", nil, "--enable-ui", "--region=eastus"), deadline(t)
	long := "/registry/configmaps/" + strings.Repeat("long-name", 20)
	for key, value := range map[string]string{"/registry/pods/shop/web": pod("web:1"), "/registry/secrets/shop/db": secret("sesame"), long: long} {
		must(b.client.Put(ctx, key, value))
	}
	b.fill("/many/", 250, 10)
	tool := func(arguments ...string) { run(t, orrery(t), append(arguments, "--endpoints="+b.Endpoints()[0])...) }
	tool("rate-limit", "set", "--tenant=shop", "--prefixes=/registry/pods/", "--throughput=400")
	tool("migrate", "connect", "--name=old", "--source-endpoints="+startClusterOf(t, etcd(t), 1).Endpoints()[0])
	leader := b.leader()
	url := b.Members[leader].URL() + "/ui"
	shows := func(words ...string) {
		t.Helper()
		eventually(t, words[0], func() bool { ui.open(url); return strings.Contains(ui.text(), words[0]) })
		contains(t, ui.text(), words...)
	}
	shows("monitored")
	shows("Cluster is healthy", "1 more member may fail", "Activity", "FSYNC", "DISK FREE", "CERT", "Latency, p99", "Tenants", "budget: 400", "Migrations")
	expect(t, "graphs", ui.eval("document.querySelectorAll('svg').length"), 6.0)
	expect(t, "members with a drawn size", ui.eval("document.querySelectorAll('svg')[4].querySelectorAll('.curve[d*=L]').length"), 3.0)
	expect(t, "labels of both axes", ui.eval("document.querySelector('svg').querySelectorAll('text').length >= 8"), true)

	// The timeline has an alarm, a crash of the leader and its return, each once.
	tool("capacity", "set", "--quota=1MiB", "--force")
	_, err := b.client.Put(ctx, "large", strings.Repeat("x", 1<<20))
	expect(t, "a put beyond the quota fails", err != nil, true)
	shows("Not serving", "NOSPACE")
	expect(t, "spare members are counted while writes fail", strings.Contains(ui.text(), "may fail"), false)
	tool("capacity", "reset")
	must(b.client.AlarmDisarm(ctx, &clientv3.AlarmMember{}))
	crashed := b.Members[leader]
	leader = (leader + 1) % 3
	url = b.Members[leader].URL() + "/ui"
	shows("was disarmed", "NOSPACE alarm of", "was raised", "New settings: quota 1.00 MiB")
	crashed.Kill()
	shows(crashed.Name+" does not respond", crashed.Name+" (no report)")
	shows("was elected leader in term")
	check(t, crashed.Start())
	shows("Cluster is healthy")
	ui.follow("5m")
	expect(t, "lines for one change", strings.Count(ui.text(), "quota 1.00 MiB"), 1)
	expect(t, "the election is marked", ui.eval("document.querySelector('svg .edge') != null"), true)
	contains(t, ui.eval("document.querySelector('#timeline').innerText").(string), time.Now().UTC().Format("2006-01-"))
	ui.checkLayouts("overview")

	ui.open(url + "/keys")
	for _, link := range []string{"/", "registry/", "pods/", "shop/", "web"} {
		ui.follow(link)
	}
	contains(t, ui.text(), "kind: Pod", "image: web:1")
	ui.checkLayouts("value")
	ui.follow("History")
	contains(t, ui.text(), "created")
	ui.checkLayouts("history")
	for _, last := range []string{"before", "afterwards"} {
		must(b.client.Put(ctx, "/config", strings.Repeat("  setting: value\n", 60)+"last: "+last))
	}
	ui.open(url + "/history?key=/config")
	contains(t, ui.text(), "@ line 58", "    setting: value\n- last: before\n+ last: afterwards")
	ui.checkLayouts("diff")
	ui.open(url + "/keys?prefix=/config")
	contains(t, ui.text(), strings.Repeat("  setting: value\n", 60)+"last: afterwards")
	ui.open(url + "/keys?prefix=/registry/configmaps/")
	ui.checkLayouts("keys")
	ui.open(url + "/keys?prefix=/many/")
	ui.follow("Next page")
	expect(t, "rows of the second page", ui.eval("document.querySelectorAll('tr').length"), 51.0)

	b.Members[(leader+1)%3].Kill()
	b.Members[(leader+2)%3].Kill()
	shows("The quorum is lost", "Not serving", "orrery recover")
	ui.checkLayouts("outage")
}

func TestWebUIInABrowserRefreshesInPlace(t *testing.T) {
	ui, c := startBrowser(t), startCluster(t, 1, "--enable-ui")
	ui.resize(390)
	ui.open(c.Endpoints()[0] + "/ui")
	ui.eval("window.link = document.querySelector('a[href$=\"6h\"]'), link.focus(), scrollTo(0, 900), null")
	position := func() any { return ui.eval("Math.round(link.getBoundingClientRect().top)") }
	before, client := position(), newClient(t, c.Endpoints()...)
	shows := func(words string) func() bool { return func() bool { return strings.Contains(ui.text(), words) } }
	must(client.Put(deadline(t), "a", "1"))
	eventually(t, "the new revision", shows("Revision\t2"))
	expect(t, "the scroll position", position(), before)
	expect(t, "the focus is kept", ui.eval("document.activeElement == link"), true)

	ui.click("#refresh")
	must(client.Put(deadline(t), "a", "2"))
	time.Sleep(7 * time.Second)
	expect(t, "a paused page is unchanged", shows("Revision\t2")(), true)
	ui.click("#refresh")
	c.Members[0].Kill()
	eventually(t, "the warning", shows("out of date"))
	ui.checkLayouts("stale")
	c.restart(0)
	eventually(t, "the page after the restart", shows("Revision\t3"))
	expect(t, "the warning stays", shows("out of date")(), false)
}

func TestWebUIInABrowserFollowsMembers(t *testing.T) {
	ui, c := startBrowser(t), prepareCluster(t, orrery(t), "http", 3)
	const long = "production-australiasoutheast-control-plane-orrery-"
	for _, m := range c.Members {
		m.Set("--name", long+m.Name)
		m.Set("--initial-cluster", long+strings.ReplaceAll(m.Argument("--initial-cluster"), ",", ","+long))
	}
	check(t, c.Start("--enable-ui"))
	leader := c.leader()
	other, url := c.Members[(leader+1)%3], c.Members[leader].URL()+"/ui?span=5m"
	holds := func(what, expression string) {
		t.Helper()
		eventually(t, what, func() bool { ui.open(url); return ui.eval(expression) == true })
	}
	shows := func(words string) {
		t.Helper()
		holds(words, fmt.Sprintf("document.body.innerText.includes(%q)", words))
	}
	shows("Cluster is healthy")
	ui.checkLayouts("long-names")
	ui.resize(390)
	expect(t, "member cells on a phone's screen", ui.eval(`[...document.querySelectorAll('#members td')]
		.map(cell => cell.getBoundingClientRect()).filter(box => box.width > 0 && box.right <= 390).length`), 30.0)

	// The pause is longer than the interval of the samples.
	other.Process.Send(syscall.SIGSTOP)
	time.Sleep(13 * time.Second)
	other.Process.Send(syscall.SIGCONT)
	holds("a gap in the paused member's line", fmt.Sprintf(`[...document.querySelectorAll('svg')[4].querySelectorAll('.curve')]
		.some(line => line.textContent == %q && /.M/.test(line.getAttribute('d')))`, long+other.Name))
	shows(other.Name + " does not respond")
	shows("Cluster is healthy")

	colours := `[...document.querySelectorAll('header span:has(i)')].filter(it => it.innerText.startsWith('production'))
		.map(it => getComputedStyle(it.firstChild).color).join()`
	before := ui.eval(colours)
	// It has no name yet, and its ID sorts before the others' names.
	client := newClient(t, c.Members[leader].URL())
	eventually(t, "the new member", func() bool {
		_, err := client.MemberAddAsLearner(deadline(t), []string{"http://" + must(members.Reserve()).Address()})
		return err == nil
	})
	holds("four members", "document.querySelectorAll('header i').length == 4")
	expect(t, "the colours", ui.eval(colours), before)

	other.Process.Stop()
	shows(other.Name + " was shut down")
}

func TestWebUIInABrowserWithAClientCertificate(t *testing.T) {
	c, ca := prepareCluster(t, orrery(t), "https", 1), newAuthority(t)
	c.TLS = clientTLS(ca, "")
	// browserOf has imported the user's certificate as the manual describes.
	browserOf := func(user string) *browser {
		ui, pair := startBrowser(t), must(ca.Issue(user))
		database, bundle := filepath.Join(ui.home, ".pki/nssdb"), filepath.Join(ui.home, "orrery.p12")
		check(t, os.MkdirAll(database, 0o700))
		run(t, "certutil", "-d", "sql:"+database, "-N", "--empty-password")
		run(t, "certutil", "-d", "sql:"+database, "-A", "-n", "ca", "-t", "C,,", "-i", ca.Bundle())
		run(t, "openssl", "pkcs12", "-export", "-in", pair.Certificate, "-inkey", pair.Key, "-out", bundle, "-passout", "pass:test")
		run(t, "pk12util", "-d", "sql:"+database, "-i", bundle, "-W", "test")
		return ui
	}
	root := browserOf("root")
	check(t, c.Start(append(ca.MemberFlags(must(ca.Issue("member"))), "--enable-ui", "--bcrypt-cost=4")...))
	client, ctx := newClientWith(t, clientv3.Config{Endpoints: c.Endpoints(), TLS: c.TLS}), deadline(t)
	must(client.Put(ctx, "a", "sesame"))
	url := c.Endpoints()[0] + "/ui"
	secure{cluster: c, authority: ca}.enableAuth(t)
	// A browser would wait for a password.
	other := http.Client{Transport: &http.Transport{TLSClientConfig: clientTLS(ca, "app")}}
	expect(t, "the status without the root role", must(other.Get(url)).StatusCode, http.StatusUnauthorized)

	root.open(url + "/keys?prefix=a")
	contains(t, root.text(), "sesame")
	root.open(url)
	first := root.eval("document.querySelector('#verdict > small').innerText").(string)
	eventually(t, "a refresh", func() bool { return !strings.Contains(root.text(), first) })
}
