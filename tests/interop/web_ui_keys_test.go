package interop

import (
	"fmt"
	"net/url"
	"strings"
	"testing"
)

func TestWebUIInABrowserShowsKeysAsStored(t *testing.T) {
	ui, c, ctx := startBrowser(t), startCluster(t, 1, "--enable-ui"), deadline(t)
	client, root := newClient(t, c.Endpoints()...), c.Endpoints()[0]+"/ui"
	put := func(key string, values ...string) (revision int64) {
		for _, value := range values {
			revision = must(client.Put(ctx, key, value)).Header.Revision
		}
		return revision
	}
	code := func() string { return ui.eval("document.querySelector('section code').innerText").(string) }
	// change returns how the history shows the last of these versions.
	change := func(key string, values ...string) string {
		put(key, values...)
		ui.open(root + "/history?key=" + url.QueryEscape(key))
		return code()
	}

	for _, value := range []string{
		`{"kind":"NetworkPolicy","spec":{"podSelector":{},"ingress":[{}]}}`,
		`{"z":1.10,"a":[1e3,123456789012345678901234567890,"7"],"metadata":{"managedFields":[]}}`,
		"C:\\temp\n\tC:\temp  \n</div><script>document.body.remove()</script>&amp;",
	} {
		put("value", value)
		ui.open(root + "/keys?prefix=value")
		expect(t, "the value", code(), value)
	}
	ui.checkLayouts("blanks")

	expect(t, "an empty rule", change("rule", `{"ingress":[]}`, `{"ingress":[{}]}`), "- {\"ingress\":[]}\n+ {\"ingress\":[{}]}")
	expect(t, "a type", change("port", `{"port":8080}`, `{"port":"8080"}`), "- {\"port\":8080}\n+ {\"port\":\"8080\"}")
	expect(t, "a carriage return", change("line", "a", "a\r"), "- a\n+ a⟨CR⟩")
	change("space", "a", "a ")
	expect(t, "a trailing space is marked", ui.eval(`(mark => mark.offsetWidth > 0 && getComputedStyle(mark).backgroundColor != 'rgba(0, 0, 0, 0)')
		(document.querySelector('.good u'))`), true)
	var items, lines strings.Builder
	for n := range 100_000 {
		fmt.Fprintf(&lines, "%d\n", n)
		if n < 12 {
			fmt.Fprintf(&items, `,{"name":"item-%d","port":80}`, n)
		}
	}
	inserted := change("list", "["+items.String()[1:]+"]", `[{"name":"new"}`+items.String()+"]")
	expect(t, "an inserted item", strings.Count(inserted, "\n") == 1 && strings.Contains(inserted, `+ [{"name":"new"},`), true)
	ui.checkLayouts("long-line")
	expect(t, "one line of many", change("lines", lines.String(), strings.Replace(lines.String(), "\n50000\n", "\nnew\n", 1)),
		"@ line 49998\n  49997\n  49998\n  49999\n- 50000\n+ new\n  50001\n  50002\n  50003")

	// Each name leads to its own key: by its link, by the form as it is filled in, and when typed.
	names := map[string]string{"a b": `"a b"`, "a  b": `"a  b"`, " ": `" "`, `a\b`: `a\b`, "a\nb": `"a\nb"`, "a\xff": `"a\xff"`, `"a b"`: `"\"a b\""`}
	for key, shown := range names {
		put(key, "value of "+shown)
	}
	for _, shown := range names {
		ui.open(root + "/keys")
		ui.follow(shown)
		expect(t, "the link of "+shown, code(), "value of "+shown)
		ui.submit("")
		expect(t, "the form of "+shown, code(), "value of "+shown)
		ui.open(root + "/history")
		ui.submit(shown)
		expect(t, "the history of "+shown, code(), "+ value of "+shown)
	}
	ui.open(root + "/keys")
	ui.checkLayouts("names")

	var revisions []int64
	for n := range 60 {
		revisions = append(revisions, put("paged", fmt.Sprint("same\n", n)))
	}
	ui.open(root + "/history?key=paged")
	contains(t, ui.text(), "- 9\n+ 10\n")
	ui.follow("Older versions")
	contains(t, ui.text(), "- 8\n+ 9\n", "created", "This is the first version.")
	expect(t, "older versions of a new key", strings.Contains(ui.text(), "Older"), false)
	must(client.Compact(ctx, revisions[58]))
	ui.open(root + "/history?key=paged")
	contains(t, ui.text(), "- 58\n+ 59\n", "this is the whole value)\n  same\n  58\n", "Older versions are compacted.")
	ui.checkLayouts("compacted")
	ui.open(root + "/history?key=missing")
	contains(t, ui.text(), "There is no such key.")

	expect(t, "a page grows with the square of its prefix", len(page(t, root+"/keys?prefix="+strings.Repeat("/", 20_000))) > 1<<20, false)
}
