package interop

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"orrery.invalid/tests/members"
)

// set changes budgets, and waits until every member has them.
func (w *watcher) set(line string) {
	w.t.Helper()
	must(w.Throughput("set " + line))
	for _, m := range w.Members {
		must(members.Tool{Binary: w.Binary, Flags: append(w.Flags[1:len(w.Flags):len(w.Flags)], "--endpoints="+m.URL())}.Throughput("show"))
	}
}

// shows waits for a line with these words, in this order.
func (w *watcher) shows(words string) {
	w.t.Helper()
	eventually(w.t, words, func() bool {
		return strings.Contains(strings.Join(strings.Fields(must(w.Throughput("show"))), " "), words)
	})
}

// overdraw leaves the tenant of a client at one member in debt for half a minute, if it has the smallest budget.
func overdraw(t *testing.T, client *clientv3.Client, prefix string) {
	must(client.Put(deadline(t), prefix+"dear", strings.Repeat("v", 1<<20)))
}

func TestRequestsAreToldTheirPriceAndCounted(t *testing.T) {
	t.Parallel()
	w, ctx := startWatcher(t, 1, "--region=eastus"), deadline(t)
	client := newClient(t, w.Endpoints()...)
	kv := pb.NewKVClient(client.ActiveConnection())
	put := &pb.PutRequest{Key: []byte("shop/a"), Value: make([]byte, 2000)}
	expect(t, "without budgets", must(members.Charged(ctx, kv.Put, put)), 0.0)
	w.set("--observe -n shop --prefixes shop/ --throughput 400")
	events := client.Watch(ctx, "shop/a", clientv3.WithCreatedNotify())
	<-events
	expect(t, "a put", must(members.Charged(ctx, kv.Put, put)), 11.6)
	<-events
	expect(t, "a get", must(members.Charged(ctx, kv.Range, &pb.RangeRequest{Key: put.Key})), 4.0)
	// So long that its keys are read on the way out.
	for n := range 10 {
		must(client.Put(ctx, fmt.Sprint("shop/large/", n), strings.Repeat("v", 500<<10)))
	}
	list := &pb.RangeRequest{Key: []byte("shop/large/"), RangeEnd: []byte("shop/large0"), Serializable: true}
	expect(t, "a list", int(must(members.Charged(ctx, kv.Range, list))), 5001)
	for parts := must(kv.RangeStream(ctx, list)); ; {
		if _, err := parts.Recv(); err != nil {
			expect(t, "the end of a stream", err, io.EOF)
			expect(t, "its price", strings.HasPrefix(fmt.Sprint(parts.Trailer().Get("x-ms-request-charge")), "[5001."), true)
			break
		}
	}
	gone := &pb.DeleteRangeRequest{Key: list.Key, RangeEnd: list.RangeEnd}
	expect(t, "a deletion", must(members.Charged(ctx, kv.DeleteRange, gone)), 87.0)
	grant := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant
	expect(t, "a lease", must(members.Charged(ctx, grant, &pb.LeaseGrantRequest{TTL: 9})), 2.9)
	// A lease; a comparison, a put, and a strong list of one key.
	lock := v3lockpb.NewLockClient(client.ActiveConnection()).Lock
	expect(t, "a lock", int(must(members.Charged(ctx, lock, &v3lockpb.LockRequest{Name: []byte("lock")}))), 11)

	page := page(t, w.Endpoints()[0]+"/metrics")
	for _, series := range []string{
		`TotalRequests_total{tenant="EtcdDB/shop",region="eastus",method="Put"} 11`,
		`TotalRequestUnits_total{tenant="EtcdDB/shop",region="eastus",method="RangeStream"} 5001.`,
		`TotalRequestUnits_total{tenant="EtcdDB/shop",region="eastus",method="Watch"} 3`,
		`ProvisionedThroughput{tenant="EtcdDB/shop",region="eastus"} 400`,
		`orrery_throttled_seconds_total{tenant="EtcdDB/shop",region="eastus"} 0`,
	} {
		expect(t, series, strings.Contains(page, series), true)
	}
	expect(t, "none would have waited", strings.Contains(page, `orrery_throttled_requests_total{tenant="EtcdDB/shop",region="eastus"} 0`), false)
	w.shows("EtcdDB/shop shop/ 400")
	w.set("--observe=false -n shop --remove")
	expect(t, "without budgets again", must(members.Charged(ctx, kv.Put, put)), 0.0)
}

func TestWhatIsVitalNeverWaits(t *testing.T) {
	t.Parallel()
	expect(t, "what waits", whatWaits(t, ""), "put get list")
	all := "put get list heartbeat health election deletion compaction"
	expect(t, "at a server that is broken on purpose", whatWaits(t, "one-lane=return"), all)
}

func whatWaits(t *testing.T, failpoints string) string {
	w := startBrokenWatcher(t, 1, failpoints)
	client := newClient(t, w.Endpoints()...)
	w.set("--throughput 400")
	overdraw(t, client, "")
	session, node := must(concurrency.NewSession(client, concurrency.WithTTL(longTTL))), "/registry/leases/kube-node-lease/a"
	var waited []string
	try := func(name string, call func(context.Context) (any, error)) {
		if w.waits(func(ctx context.Context) error { _, err := call(ctx); return err }) {
			waited = append(waited, name)
		}
	}
	do := func(name string, op clientv3.Op) {
		try(name, func(ctx context.Context) (any, error) { return client.Do(ctx, op) })
	}
	is := func(key string, then clientv3.Op) clientv3.Op {
		compare := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), ">", -1)}
		return clientv3.OpTxn(compare, []clientv3.Op{then}, []clientv3.Op{clientv3.OpGet(key)})
	}
	do("put", clientv3.OpPut("late", "v"))
	do("get", clientv3.OpGet("late"))
	do("list", clientv3.OpGet("/registry/leases/", clientv3.WithPrefix()))
	do("heartbeat", is(node, clientv3.OpPut(node, "v")))
	do("health", clientv3.OpGet("/registry/health"))
	try("renewal", func(ctx context.Context) (any, error) { return client.KeepAliveOnce(ctx, session.Lease()) })
	try("election", func(ctx context.Context) (any, error) {
		return nil, concurrency.NewElection(session, "leader").Campaign(ctx, "me")
	})
	do("deletion", is("dear", clientv3.OpDelete("dear")))
	try("compaction", func(ctx context.Context) (any, error) { return client.Compact(ctx, 2) })

	// One that waits goes on as soon as the budget allows, and one that gave up has had no effect.
	answered := make(chan *clientv3.GetResponse)
	go func() { late, _ := client.Get(deadline(t), "late"); answered <- late }()
	w.set("--throughput 1000000")
	expect(t, "what gave up", (<-answered).Count, int64(0))
	return strings.Join(waited, " ")
}

func TestATenantInDebtHoldsUpNeitherOthersNorAdmins(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 3, steady, "--bcrypt-cost=4")
	for _, line := range []string{
		"user add root:r", "user grant-role root root", "user add noisy:r", "user grant-role noisy root",
		"user add other:r", "role add all", "role grant-permission all readwrite a z", "user grant-role other all", "auth enable",
	} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	_, err := members.Tool{Binary: w.Binary, Flags: []string{w.Flags[0], "--user=other:r"}}.Throughput("set --observe")
	fails(t, err, "permission denied")
	w.Flags = append(w.Flags, "--user=root:r")
	_, err = w.Throughput("set -n noisy --users noisy --throughput 450")
	fails(t, err, "the throughput of EtcdDB/noisy is 450; it must be at least 400, in steps of 100")
	file := filepath.Join(t.TempDir(), "budgets.json")
	check(t, os.WriteFile(file, []byte("\ufeff"+`{"containers": [{"name": "noisy", "users": ["noisy"], "throughput": 400},
		{"name": "shop", "prefixes": ["shop/"], "throughput": 400}]}`), 0o600))
	w.set("--file " + file)
	// The budgets outlive their members.
	for _, m := range w.Members {
		m.Kill()
	}
	check(t, w.Start())
	as := func(user string) *clientv3.Client {
		return newClientWith(t, clientv3.Config{Endpoints: w.Endpoints()[1:2], Username: user, Password: "r"})
	}
	noisy, other, root := as("noisy"), as("other"), as("root")
	gets := func(client *clientv3.Client, key string) bool {
		return !w.waits(func(ctx context.Context) error { _, err := client.Get(ctx, key); return err })
	}
	overdraw(t, noisy, "")
	expect(t, "the user, before the prefix", gets(noisy, "shop/a"), false)
	expect(t, "another user", gets(other, "shop/a"), true)
	overdraw(t, other, "shop/")
	expect(t, "that one under the prefix", gets(other, "shop/a"), false)
	expect(t, "and elsewhere", gets(other, "other"), true)
	expect(t, "an admin", gets(root, "shop/a"), true)
	expect(t, "the others were served during the debt", gets(noisy, "shop/a"), false)
	// Another member answers the tool.
	w.shows("█ 11,878")
}

func TestAPoolAndAutoscaleGiveMoreThanTheLeast(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 3, steady)
	client := newClient(t, w.Endpoints()[0])
	w.set("--pool 200000")
	w.set("-n sharing --prefixes sharing/ --throughput 400 --share 1")
	w.set("-n scaling --prefixes scaling/ --max-throughput 200000")
	w.set("-n alone --prefixes alone/ --throughput 400")
	// By its own budget the first would take a quarter of an hour.
	for range 30 {
		overdraw(t, client, "sharing/")
		overdraw(t, client, "scaling/")
	}
	overdraw(t, client, "alone/")
	expect(t, "one without a share waits", w.waits(func(ctx context.Context) error { _, err := client.Get(ctx, "alone/a"); return err }), true)
	contains(t, page(t, w.Endpoints()[0]+"/metrics"), `AutoscaleMaxThroughput{tenant="EtcdDB/scaling",region=""} 200000`)
}

func TestLimitsRefuseWhatGrowsAndAdmitDeletions(t *testing.T) {
	t.Parallel()
	w, ctx := startWatcher(t, 3, steady), deadline(t)
	client := newClient(t, w.Endpoints()[0])
	put := func(key string, bytes int) error {
		_, err := client.Put(ctx, key, strings.Repeat("v", bytes))
		return err
	}
	check(t, put("shop/a", 94))
	w.Flags[0] = "--endpoints=" + w.Endpoints()[0]
	w.set("--limit shop/ --max-keys 2 --max-bytes 1000")
	w.shows("shop/ 1 of 2 100 B of 1000 B")
	fails(t, put("shop/b", 900), "etcdserver: the keys under shop/ would exceed their limit of 1000 bytes")
	check(t, put("shop/b", 94))
	check(t, put("shop/a", 194))
	w.shows("shop/ 2 of 2 300 B")
	fails(t, put("shop/c", 1), "limit of 2 keys")
	check(t, put("other", 5000))
	must(client.Delete(ctx, "shop/a"))
	w.shows("shop/ 1 of 2 100 B")
	check(t, put("shop/c", 1))
}

func TestCalibrationLeavesNoKeyAndRefusesToMeasureABudget(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1)
	var found struct{ RequestUnits, Budgets int }
	check(t, w.ThroughputAs(&found, "calibrate --time 100ms"))
	expect(t, fmt.Sprint(found), found.Budgets > 0 && found.Budgets < found.RequestUnits, true)
	expect(t, "keys", etcdctl(t, w.Endpoints(), "", "get", "", "--prefix"), "")
	w.set("--throughput 400")
	outcome := make(chan error, 1)
	go func() { _, err := w.Throughput("calibrate --time 100ms"); outcome <- err }()
	eventually(t, "a throttled request", func() bool { return w.total(throttledRequests) > 0 })
	// With the small budget, the calibration would take more than a minute.
	w.set("--throughput 1000000")
	fails(t, <-outcome, "requests were throttled during calibration")
}
