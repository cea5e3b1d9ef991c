package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"orrery.invalid/tests/members"
)

// look is run in the page once that has been painted.
const look = `const done = arguments[0];
new PerformanceObserver(painted => painted.getEntriesByName('first-contentful-paint').forEach(paint => done({
	ms: paint.startTime,
	fetched: performance.getEntriesByType('resource').length,
	tooWide: document.documentElement.scrollWidth > document.documentElement.clientWidth,
	isDark: +getComputedStyle(document.body).backgroundColor.match(/\d+/)[0] < 128,
	text: document.body.innerText,
}))).observe({type: 'paint', buffered: true});`

// page loads the page in Chromium, from the first time on, while a store of many keys is written to.
func (s scene) page(ctx context.Context) error {
	flags, err := s.backupFlags("", "--enable-ui", "--region=eastus")
	c, unready := s.prepare("store", 3)
	if err = errors.Join(err, unready); err != nil {
		return err
	}
	defer c.end()
	if err := errors.Join(c.Start(flags...), c.fill(ctx, s.keys, 256), c.shipped(ctx)); err != nil {
		return err
	}
	b, err := startBrowser(ctx, s.home)
	if err != nil {
		return err
	}
	defer b.end()
	// The browser's own start is not the page's.
	if err := b.call("/url", map[string]any{"url": c.Members[0].URL() + "/ui/history"}, nil); err != nil {
		return err
	}
	time.Sleep(5 * time.Second)
	slowest, faults := 0.0, 0
	for _, scheme := range []string{"light", "dark"} {
		for _, width := range []int{360, 768, 1280, 1920} {
			var seen struct {
				Ms              float64
				Fetched         int
				TooWide, IsDark bool
				Text            string
			}
			var picture []byte
			_, unwritten := c.client.Put(ctx, "/registry/leases/kube-node-lease/a-node-with-a-long-name-that-must-break", scheme)
			err := errors.Join(unwritten, b.emulate(scheme, width), b.call("/url", map[string]any{"url": c.Members[0].URL() + "/ui"}, nil),
				b.call("/execute/async", map[string]any{"script": look, "args": []any{}}, &seen), b.call("/screenshot", nil, &picture))
			if err = errors.Join(err, os.WriteFile(filepath.Join(s.home, fmt.Sprintf("%s-%d.png", scheme, width)), picture, 0o644)); err != nil {
				return err
			}
			log.Printf("%s, %d wide: %.0f ms", scheme, width, seen.Ms)
			if slowest = max(slowest, seen.Ms); seen.Fetched > 0 || seen.TooWide || seen.IsDark != (scheme == "dark") || !strings.Contains(seen.Text, "Cluster is healthy") {
				log.Printf("wrong: %+v", seen)
				faults++
			}
			time.Sleep(time.Second)
		}
	}
	row(fmt.Sprintf("web UI, %d keys: first content, slowest of 8", s.keys), int(slowest), "<", 200, "ms")
	row("web UI: views that overflow, are wrong or fetch resources", faults, "<=", 0, "")
	return nil
}

// browser is a session of WebDriver.
type browser struct {
	driver  *members.Process
	session string
}

func startBrowser(ctx context.Context, home string) (*browser, error) {
	port, err := members.Reserve()
	if err != nil {
		return nil, err
	}
	// The driver listens before this returns.
	defer port.Close()
	program := members.Program{Path: "chromedriver", Arguments: []string{fmt.Sprint("--port=", port.Number)}, Log: filepath.Join(home, "driver.log")}
	b := &browser{session: "http://" + port.Address()}
	if b.driver, err = program.Start(); err != nil {
		return nil, fmt.Errorf("%w (Debian: chromium-driver)", err)
	}
	arguments := []string{
		"--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-sync",
		"--disable-component-update", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--user-data-dir=" + filepath.Join(home, "browser"),
	}
	var begun struct{ SessionID string }
	wanted := map[string]any{"capabilities": map[string]any{"alwaysMatch": map[string]any{"goog:chromeOptions": map[string]any{"args": arguments}}}}
	if err = until(ctx, "the driver answers", func() bool { return b.call("/status", nil, nil) == nil }); err == nil {
		err = b.call("/session", wanted, &begun)
	}
	if b.session += "/session/" + begun.SessionID; err != nil {
		b.end()
	}
	return b, err
}

func (b *browser) end() { b.driver.Kill() }

func (b *browser) emulate(scheme string, width int) error {
	order := func(command string, parameters map[string]any) error {
		return b.call("/goog/cdp/execute", map[string]any{"cmd": "Emulation." + command, "params": parameters}, nil)
	}
	return errors.Join(
		order("setDeviceMetricsOverride", map[string]any{"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false}),
		order("setEmulatedMedia", map[string]any{"features": []any{map[string]any{"name": "prefers-color-scheme", "value": scheme}}}))
}

// call gets without a body, and otherwise posts it.
func (b *browser) call(path string, body, value any) error {
	send := http.Get
	if body != nil {
		encoded, _ := json.Marshal(body)
		send = func(url string) (*http.Response, error) {
			return http.Post(url, "application/json", bytes.NewReader(encoded))
		}
	}
	answer, err := send(b.session + path)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	var whole struct{ Value json.RawMessage }
	if err := json.NewDecoder(answer.Body).Decode(&whole); err != nil || answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s, %v", path, whole.Value, err)
	}
	if value == nil {
		return nil
	}
	return json.Unmarshal(whole.Value, value)
}
