package interop

import (
	"io"
	"net/http"
	"strings"
	"testing"
)

// page is the body of an answer, whatever its status.
func page(t *testing.T, url string) string {
	t.Helper()
	answer := must(http.Get(url))
	defer answer.Body.Close()
	return string(must(io.ReadAll(answer.Body)))
}

func TestThePageSaysWhetherAllIsWellToThoseWhoMayKnow(t *testing.T) {
	t.Parallel()
	b, ctx := startBackedUp(t, 3, "", nil, "--enable-ui", "--region=eastus", "--bcrypt-cost=4", "--warning-unary-request-duration=1ns"), deadline(t)
	for _, value := range []string{"one", "<script>two"} {
		must(b.client.Put(ctx, "/app/<b>", value))
	}
	must(b.client.Put(ctx, "/registry/secrets/a/b", secret("sesame")))
	leader := b.leader()
	url := b.Members[leader].URL() + "/ui"
	says := func(words string) {
		t.Helper()
		eventually(t, words, func() bool { return strings.Contains(page(t, url), words) })
	}
	says("/registry/secrets/</span></td><td>1")
	says("Cluster is healthy")
	contains(t, page(t, url), "<b>leader</b>", "eastus", "Restorable", "/app/&lt;b&gt;</span></a></td><td>2", "Slow requests", "\u00a0ms")
	contains(t, page(t, url+"/history?key=/app/%3Cb%3E"), ": version 2", "- one", "+ &lt;script&gt;two")
	contains(t, page(t, url+"/keys?prefix=/app/"), ">&lt;b&gt;</span></a>")
	contains(t, page(t, url+"/keys?prefix=/app/%3Cb%3E"), "<div>&lt;script&gt;two</div>")
	contains(t, page(t, url+"/keys?prefix=/registry/secrets/a/b"), "kind: Secret", "(hidden)")
	expect(t, "a secret is shown", strings.Contains(page(t, url)+page(t, url+"/keys?prefix=/registry/secrets/a/b")+page(t, url+"/history?key=/registry/secrets/a/b"), "sesame"), false)
	expect(t, "a POST", must(http.Post(url, "text/plain", nil)).StatusCode, http.StatusMethodNotAllowed)

	must(b.client.UserAdd(ctx, "root", "secret"))
	must(b.client.UserAdd(ctx, "ann", "secret"))
	must(b.client.RoleAdd(ctx, "root"))
	must(b.client.UserGrantRole(ctx, "root", "root"))
	must(b.client.AuthEnable(ctx))
	says("requires the root role")
	as := func(login string) string { return strings.Replace(url, "://", "://"+login+"@", 1) }
	for _, refused := range []string{as("ann:secret"), as("root:wrong"), url + "/history?key=a", url + "/keys"} {
		expect(t, refused, must(http.Get(refused)).StatusCode, http.StatusUnauthorized)
	}
	url = as("root:secret")
	away := b.Members[(leader+1)%3]
	away.Kill()
	says(away.Name + ": not running")
	b.Members[(leader+2)%3].Kill()
	says("Not serving")
	expect(t, "without the flag", page(t, startCluster(t, 1).Members[0].URL()+"/ui"), "404 page not found\n")
}

func TestAWitnessServesNoPage(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, orrery(t), "http", 3)
	c.Members[2].Set("--role", "witness")
	check(t, c.Start("--enable-ui"))
	for _, path := range []string{"/ui", "/ui/keys", "/ui/history?key=a"} {
		contains(t, page(t, c.Members[0].URL()+path), "<nav>")
		expect(t, path, page(t, c.Members[2].URL()+path), "This member is a witness, which cannot check logins; ask another one.\n")
	}
}

func TestCommandsEscapeControlSequences(t *testing.T) {
	t.Parallel()
	const sequence = "\x1b[2J\r\u009b\u202e"
	tool := startCluster(t, 1).Tool()
	must(tool.Do("rate-limit", "set", "--limit=/a"+sequence, "--max-keys=5"))
	for what, output := range map[string]string{
		"a table":  must(tool.Do("rate-limit", "show")),
		"JSON":     must(tool.Do("rate-limit", "show", "-w", "json")),
		"an error": refusal(tool.Do("undo", "--to=1", "--namespace="+sequence)),
		"a usage":  refusal(tool.Do("--" + sequence)),
	} {
		contains(t, output, "[2J")
		expect(t, what+" has a control character", strings.ContainsAny(output, "\x1b\r\u009b\u202e"), false)
	}
}
