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
		eventually(t, patience, words, func() bool { return strings.Contains(page(t, url), words) })
	}
	says("/registry/secrets/<td>1")
	says("Cluster is healthy")
	contains(t, page(t, url), "<b>leader</b>", "eastus", "Restorable", "/app/&lt;b&gt;</a><td>2", "Slow requests", "&nbsp;ms")
	contains(t, page(t, url+"/history?key=/app/%3Cb%3E"), ": version 2", "- one", "+ &lt;script&gt;two")
	contains(t, page(t, url+"/keys?prefix=/app/"), ">&lt;b&gt;</a>")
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
