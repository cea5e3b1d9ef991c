package interop

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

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
			b.devtools("Emulation.setDeviceMetricsOverride", map[string]any{"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width < 500})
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
	expect(b.t, name+": other resources", b.eval("performance.getEntriesByType('resource').length"), 0.0)
}

func TestWebUIInABrowser(t *testing.T) {
	ui := startBrowser(t)
	b, ctx := startBackedUp(t, 3, "", nil, "--enable-ui", "--region=eastus"), deadline(t)
	long := "/registry/configmaps/" + strings.Repeat("long-name", 20)
	for key, value := range map[string]string{"/registry/pods/shop/web": pod("web:1"), "/registry/secrets/shop/db": secret("sesame"), long: long} {
		must(b.client.Put(ctx, key, value))
	}
	b.fill("/many/", 250, 10)
	tool := func(arguments ...string) { run(t, orrery(t), append(arguments, "--endpoints="+b.Endpoints()[0])...) }
	tool("rate-limit", "set", "--container=shop", "--prefixes=/registry/pods/", "--throughput=400")
	tool("migrate", "connect", "--name=old", "--source-endpoints="+startClusterOf(t, etcd(t), 1).Endpoints()[0])
	leader := b.leader()
	url := b.Members[leader].URL() + "/ui"
	shows := func(words ...string) {
		t.Helper()
		eventually(t, patience, words[0], func() bool { ui.open(url); return strings.Contains(ui.text(), words[0]) })
		contains(t, ui.text(), words...)
	}
	shows("monitored")
	shows("Cluster is healthy", "1 more member may fail", "Activity", "FSYNC", "DISK FREE", "CERT", "Latency, p99", "Tenants", "budget: 400", "Migrations")
	expect(t, "graphs", ui.eval("document.querySelectorAll('svg').length"), 6.0)
	expect(t, "members with a drawn size", ui.eval("document.querySelectorAll('svg')[4].querySelectorAll('.line[d*=L]').length"), 3.0)
	expect(t, "labels of both axes", ui.eval("document.querySelector('svg').querySelectorAll('text').length"), 9.0)

	// The timeline has an alarm, a crash of the leader and its return, each once.
	tool("capacity", "set", "--quota=1MiB", "--force")
	_, err := b.client.Put(ctx, "large", strings.Repeat("x", 1<<20))
	expect(t, "a put beyond the quota fails", err != nil, true)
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
	expect(t, "the election is marked", ui.eval("document.querySelector('svg .election') != null"), true)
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
