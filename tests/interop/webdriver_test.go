package interop

import (
	"bufio"
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"testing"
)

// browser is a headless Chromium, controlled through ChromeDriver.
type browser struct {
	t *testing.T
	// The URL of the WebDriver session.
	session string
}

// startBrowser starts the driver that CHROMEDRIVER names, or skips the test.
func startBrowser(t *testing.T) *browser {
	path := os.Getenv("CHROMEDRIVER")
	if path == "" {
		t.Skip("runs in `make web-ui-test`")
	}
	driver := exec.Command(path, "--port=0")
	lines := bufio.NewScanner(must(driver.StdoutPipe()))
	check(t, driver.Start())
	t.Cleanup(func() { _, _ = driver.Process.Kill(), driver.Wait() })
	b, started := &browser{t: t}, regexp.MustCompile(`successfully on port (\d+)`)
	for b.session == "" && lines.Scan() {
		if match := started.FindStringSubmatch(lines.Text()); match != nil {
			b.session = "http://127.0.0.1:" + match[1] + "/session"
		}
	}
	flags := []string{"--headless", "--hide-scrollbars", "--disable-gpu", "--no-first-run", "--disable-background-networking",
		"--disable-component-update", "--no-proxy-server", "--user-data-dir=" + t.TempDir()}
	if os.Geteuid() == 0 {
		flags = append(flags, "--no-sandbox")
	}
	options := map[string]any{"goog:chromeOptions": map[string]any{"args": flags}}
	created := b.call("POST", "", map[string]any{"capabilities": map[string]any{"alwaysMatch": options}})
	b.session += "/" + created.(map[string]any)["sessionId"].(string)
	t.Cleanup(func() { b.call("DELETE", "", map[string]any{}) })
	return b
}

// call sends a WebDriver command and returns its value.
func (b *browser) call(method, path string, body map[string]any) any {
	b.t.Helper()
	request := must(http.NewRequest(method, b.session+path, bytes.NewReader(must(json.Marshal(body)))))
	response := must(http.DefaultClient.Do(request))
	defer response.Body.Close()
	text := must(io.ReadAll(response.Body))
	var result struct{ Value any }
	if err := json.Unmarshal(text, &result); err != nil || response.StatusCode != http.StatusOK {
		b.t.Fatalf("%s %s: %s", method, path, text)
	}
	return result.Value
}

func (b *browser) open(url string) { b.call("POST", "/url", map[string]any{"url": url}) }

func (b *browser) devtools(command string, params map[string]any) any {
	return b.call("POST", "/goog/cdp/execute", map[string]any{"cmd": command, "params": params})
}

// eval returns the value of a JavaScript expression. The page's own policy does not apply to it.
func (b *browser) eval(expression string) any {
	b.t.Helper()
	return b.call("POST", "/execute/sync", map[string]any{"script": "return " + expression, "args": []any{}})
}

// follow clicks the link with this text.
func (b *browser) follow(text string) {
	b.t.Helper()
	for _, id := range b.call("POST", "/element", map[string]any{"using": "link text", "value": text}).(map[string]any) {
		b.call("POST", "/element/"+id.(string)+"/click", map[string]any{})
	}
}

func (b *browser) text() string { return b.eval("document.body.innerText").(string) }
