package interop

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// adopt starts an Orrery with the command line of an etcd that has ended.
func adopt(t *testing.T, m *members.Member) {
	t.Helper()
	m.Path = orrery(t)
	m.Set("--adopt-etcd-data", "true")
	check(t, m.Start())
}

func refusesToStart(t *testing.T, binary string, m *members.Member, words string, flags ...string) {
	t.Helper()
	output, err := exec.CommandContext(deadline(t), binary, append(m.Arguments, flags...)...).CombinedOutput()
	if err == nil || !strings.Contains(string(output), words) {
		t.Fatalf("%v, and not %q: %s", err, words, output)
	}
}

func TestADataDirectoryIsAdoptedAndHandedBack(t *testing.T) {
	t.Parallel()
	c, alone := startEtcd(t), connectTo(t, startEtcd(t).Members[0])
	m := c.Members[0]
	h, at := newHistory(t, 7), connectTo(t, m)
	for range 400 {
		request := h.next()
		asked(t, at, request)
		if answer, err := alone.ask(t.Context(), request); err == nil {
			h.learn(request, answer)
		}
	}
	h.floor = h.revision
	before := etcdctl(t, c.Endpoints(), "", "member", "list")
	dir, original := m.Argument("--data-dir"), m.Arguments
	m.Kill()
	files := contents(t, filepath.Join(dir, "member"))
	refusesToStart(t, orrery(t), m, "convert it with --adopt-etcd-data")

	m.Arguments = append([]string{}, original...)
	adopt(t, m)
	check(t, m.Ready())
	expectSameStore(t, h, connectTo(t, m), alone)
	expectSameWrites(t, connectTo(t, m), alone)
	expect(t, "the member", etcdctl(t, c.Endpoints(), "", "member", "list"), before)
	aside := contents(t, filepath.Join(dir, "etcd-before-orrery"))
	expect(t, "etcd's files", strings.ReplaceAll(aside, "etcd-before-orrery", "member"), files)
	printed := regexp.MustCompile(`"command":("etcdctl[^"]*")`).FindStringSubmatch(logs(t, m, `"command":"etcdctl`))
	m.Kill()
	c.restart(0)

	back := exec.Command("sh", "-c", must(strconv.Unquote(printed[1])))
	back.Env = append(os.Environ(), "PATH="+filepath.Dir(etcdutl(t))+":"+os.Getenv("PATH"))
	if output, err := back.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	m.Kill()
	m.Path, m.Arguments = etcd(t), original
	refusesToStart(t, etcd(t), m, "not a directory")
	m.Set("--data-dir", dir+"-etcd")
	c.restart(0)
	expectSameWrites(t, connectTo(t, m), alone)
}

func TestOfSeveralMembersTheOneThatHasMostIsAdopted(t *testing.T) {
	t.Parallel()
	c, authority := prepareCluster(t, etcd(t), "https", 3), newAuthority(t)
	c.TLS = clientTLS(authority, "")
	for _, m := range c.Members {
		m.Set("--wal-dir", m.Argument("--data-dir")+"-wal")
	}
	check(t, c.Start(append(authority.MemberFlags(must(authority.Issue("member"))), steady)...))
	client := func(at int) *clientv3.Client {
		return newClientWith(t, clientv3.Config{Endpoints: c.Endpoints()[at : at+1], TLS: c.TLS})
	}
	ahead := c.leader()
	behind, late := (ahead+1)%3, (ahead+2)%3
	ctx := deadline(t)
	must(client(behind).Put(ctx, "by all", "v"))

	// The first waits for a majority, also over a restart, while the other two go on as etcds.
	c.Members[behind].Kill()
	adopt(t, c.Members[behind])
	logs(t, c.Members[behind], "adopting etcd's data")
	c.Members[behind].Kill()
	refusesToStart(t, orrery(t), c.Members[behind], "is not finished", "--adopt-etcd-data=false")
	check(t, c.Members[behind].Start())
	last := must(client(ahead).Put(ctx, "by two", "v")).Header

	c.Members[ahead].Kill()
	adopt(t, c.Members[ahead])
	expectAll := func(at int, count int64) {
		t.Helper()
		check(t, c.Members[at].Ready())
		all := must(client(at).Get(ctx, "by", clientv3.WithPrefix()))
		expect(t, c.Members[at].Name, fmt.Sprint(all.Count, all.Header.Revision, all.Header.ClusterId),
			fmt.Sprint(count, last.Revision+count-2, last.ClusterId))
	}
	expectAll(behind, 2)
	expectAll(ahead, 2)
	must(client(behind).Put(ctx, "by Orrery", "v"))

	c.Members[late].Kill()
	adopt(t, c.Members[late])
	expectAll(late, 3)
}

func TestADirectoryThatEtcdutlHasRestoredIsAdopted(t *testing.T) {
	t.Parallel()
	first, saved := startEtcd(t), filepath.Join(t.TempDir(), "etcd.db")
	etcdctl(t, first.Endpoints(), "", "put", "kept", "1")
	etcdctl(t, first.Endpoints(), "", "snapshot", "save", saved)
	c := prepareCluster(t, orrery(t), "http", 3)
	for _, m := range c.Members {
		run(t, etcdutl(t), append([]string{"snapshot", "restore", saved}, founding(m)...)...)
	}
	check(t, c.Start("--adopt-etcd-data"))
	for _, m := range c.Members {
		expect(t, m.Name, etcdctl(t, []string{m.URL()}, "", "get", "kept"), "kept\n1\n")
	}
}
