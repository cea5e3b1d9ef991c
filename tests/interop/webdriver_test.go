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
	// The browser's home directory, which has its certificates.
	home string
}

// startBrowser starts the driver that CHROMEDRIVER names, or skips the test.
func startBrowser(t *testing.T) *browser {
	path := os.Getenv("CHROMEDRIVER")
	if path == "" {
		t.Skip("runs in `make web-ui-test`")
	}
	driver, home := exec.Command(path, "--port=0"), t.TempDir()
	driver.Env = append(os.Environ(), "HOME="+home)
	lines := bufio.NewScanner(must(driver.StdoutPipe()))
	check(t, driver.Start())
	t.Cleanup(func() { _, _ = driver.Process.Kill(), driver.Wait() })
	b, started := &browser{t: t, home: home}, regexp.MustCompile(`successfully on port (\d+)`)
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
	// Presents a client certificate without asking.
	anySite := map[string]any{"https://*,*": map[string]any{"setting": map[string]any{"filters": []any{map[string]any{}}}}}
	prefs := map[string]any{"profile.content_settings.exceptions.auto_select_certificate": anySite}
	options := map[string]any{"goog:chromeOptions": map[string]any{"args": flags, "prefs": prefs}}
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
	b.call("POST", b.find("link text", text)+"/click", map[string]any{})
}

// click clicks the element with this CSS selector.
func (b *browser) click(selector string) {
	b.t.Helper()
	b.call("POST", b.find("css selector", selector)+"/click", map[string]any{})
}

// submit types into the page's form, after its present content, and waits for the next page.
func (b *browser) submit(text string) {
	b.t.Helper()
	b.eval("window.isOld = true")
	b.call("POST", b.find("css selector", "form input")+"/value", map[string]any{"text": text})
	b.click("form button")
	eventually(b.t, "the next page", func() bool { return b.eval("!window.isOld && document.readyState == 'complete'") == true })
}

// find returns the path of an element.
func (b *browser) find(using, value string) (path string) {
	b.t.Helper()
	for _, id := range b.call("POST", "/element", map[string]any{"using": using, "value": value}).(map[string]any) {
		path = "/element/" + id.(string)
	}
	return path
}

func (b *browser) text() string { return b.eval("document.body.innerText").(string) }
