package interop

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"orrery.invalid/tests/members"
)

const throttledRequests = "orrery_throttled_requests_total"

// total adds up the series of all members' metrics that begin with a text.
func (w *watcher) total(series string) (sum float64) {
	for _, endpoint := range w.Endpoints() {
		for line := range strings.Lines(page(w.t, endpoint+"/metrics")) {
			if words := strings.Fields(line); strings.HasPrefix(line, series) {
				sum += must(strconv.ParseFloat(words[len(words)-1], 64))
			}
		}
	}
	return sum
}

func (w *watcher) spent(container string) float64 {
	return w.total(`TotalRequestUnits_total{tenant="EtcdDB/` + container + `"`)
}

// isThrottled makes a call, and gives it up if it has to wait for a budget.
func (w *watcher) isThrottled(call func(context.Context) error) bool {
	w.t.Helper()
	isThrottled, _ := w.throttle(call)
	return isThrottled
}

// waits is isThrottled for a tenant that is deep in debt: the call must not have ended before it was given up.
func (w *watcher) waits(call func(context.Context) error) bool {
	w.t.Helper()
	isThrottled, err := w.throttle(call)
	if isThrottled {
		fails(w.t, err, "context canceled")
	}
	return isThrottled
}

// throttle cancels a call once a member counts it as throttled. Any other call must succeed.
func (w *watcher) throttle(call func(context.Context) error) (isThrottled bool, err error) {
	w.t.Helper()
	ctx, cancel := context.WithCancel(deadline(w.t))
	defer cancel()
	before, done := w.total(throttledRequests), make(chan error, 1)
	go func() { done <- call(ctx) }()
	eventually(w.t, "the call ends or is throttled", func() bool {
		hasEnded := len(done) > 0
		isThrottled = w.total(throttledRequests) > before
		return hasEnded || isThrottled
	})
	cancel()
	if err = <-done; !isThrottled {
		check(w.t, err)
	}
	return isThrottled, err
}

func doing(client *clientv3.Client, operations ...clientv3.Op) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := client.Txn(ctx).Then(operations...).Commit()
		return err
	}
}

// Valid requests, for the methods that refuse an empty one before they look at the caller.
func validRequests() map[string]any {
	key := []byte("shop/a")
	put, leader := &pb.PutRequest{Key: key}, &v3electionpb.LeaderKey{Name: key, Key: key, Lease: 1}
	return map[string]any{
		"Range": &pb.RangeRequest{Key: key}, "RangeStream": &pb.RangeRequest{Key: key}, "Put": put, "DeleteRange": &pb.DeleteRangeRequest{Key: key},
		"Txn":   &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}},
		"Watch": &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}},
		"Lock":  &v3lockpb.LockRequest{Name: key, Lease: 1}, "Unlock": &v3lockpb.UnlockRequest{Key: key},
		"Campaign": &v3electionpb.CampaignRequest{Name: key, Lease: 1}, "Proclaim": &v3electionpb.ProclaimRequest{Leader: leader},
		"Resign": &v3electionpb.ResignRequest{Leader: leader}, "UserGet": &pb.AuthUserGetRequest{Name: "root"},
	}
}

// The server lists all methods that it serves in its metrics, so a new one is called here without being named.
func TestEveryMethodTakesTheAdmissionPath(t *testing.T) {
	t.Parallel()
	open := "Auth/AuthStatus Auth/Authenticate Health/Check Health/Watch"
	expect(t, "without budgets", notDeniedAtAdmission(t, "", "--throughput 0"), open)
	expect(t, "with budgets", notDeniedAtAdmission(t, "", "--throughput 400 --limit shop/ --max-bytes 1"), open)
	broken := notDeniedAtAdmission(t, "admitted-unauthorised=return", "--throughput 400")
	contains(t, broken, "KV/Put", "KV/Range", "Auth/RoleAdd", "Lock/Lock", "/v3/kv/put")
}

// notDeniedAtAdmission returns the methods that an anonymous caller is not denied, or not before it has cost something.
func notDeniedAtAdmission(t *testing.T, failpoints, budgets string) string {
	w := startBrokenWatcher(t, 1, failpoints, "--bcrypt-cost=4")
	w.set(budgets)
	for _, line := range []string{"user add root:r", "user grant-role root root", "auth enable"} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	var found []string
	try := func(name string, call func()) {
		denied, spent := w.total("orrery_denied_requests_total"), w.total("TotalRequestUnits_total")
		call()
		if w.total("orrery_denied_requests_total") != denied+1 || w.total("TotalRequestUnits_total") != spent {
			found = append(found, name)
		}
	}
	connection := newClient(t, w.Endpoints()...).ActiveConnection()
	served := regexp.MustCompile(`grpc_server_started_total.*grpc_service="([\w.]+\.(\w+))",grpc_method="(\w+)"`)
	for _, method := range served.FindAllStringSubmatch(page(t, w.Endpoints()[0]+"/metrics"), -1) {
		try(method[2]+"/"+method[3], func() {
			ctx, cancel := context.WithCancel(deadline(t))
			defer cancel()
			stream := must(connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/"+method[1]+"/"+method[3]))
			request, isKnown := validRequests()[method[3]]
			if !isKnown {
				request = &emptypb.Empty{}
			}
			// The counters tell how it has ended.
			_, _ = stream.SendMsg(request), stream.RecvMsg(&emptypb.Empty{})
		})
	}
	try("/v3/kv/put", func() {
		check(t, must(http.Post(w.Endpoints()[0]+"/v3/kv/put", "", strings.NewReader(`{"key": "YQ=="}`))).Body.Close())
	})
	slices.Sort(found)
	return strings.Join(found, " ")
}

func TestACallerWithoutPermissionRaisesNoAlarm(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1, "--bcrypt-cost=4", "--quota-backend-bytes=1000000")
	for _, line := range []string{"user add root:r", "user grant-role root root", "user add other:o", "auth enable"} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	other := newClientWith(t, clientv3.Config{Endpoints: w.Endpoints(), Username: "other", Password: "o"})
	fails(t, doing(other, clientv3.OpPut("a", strings.Repeat("v", 1<<20)))(deadline(t)), "permission denied")
	expect(t, "alarms", len(must(other.AlarmList(deadline(t))).Alarms), 0)
}

func TestADeniedListOfLeasesIsFree(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1, "--bcrypt-cost=4")
	client := newClient(t, w.Endpoints()...)
	must(client.Put(deadline(t), "a", "", clientv3.WithLease(must(client.Grant(deadline(t), 600)).ID)))
	w.set("--throughput 400")
	for _, line := range []string{"user add root:r", "user grant-role root root", "user add other:o", "auth enable"} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	before := w.total("TotalRequestUnits_total")
	_, err := newClientWith(t, clientv3.Config{Endpoints: w.Endpoints(), Username: "other", Password: "o"}).Leases(deadline(t))
	fails(t, err, "permission denied")
	expect(t, "request units", w.total("TotalRequestUnits_total"), before)
}

func TestEachTenantPaysForItsKeysAndForTheWorkOnThem(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1)
	client := newClient(t, w.Endpoints()...)
	for batch, prefix := range []string{"a/", "b/", "b/", "b/"} {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, batch, n), strings.Repeat("v", 1000)))
		}
		check(t, doing(client, puts...)(deadline(t)))
	}
	w.set("-n a --prefixes a/ --max-throughput 100000")
	w.set("-n b --prefixes b/ --max-throughput 100000")
	costs := func(what string, ofA, ofB float64, call func(context.Context) error) {
		a, b := w.spent("a"), w.spent("b")
		check(t, call(deadline(t)))
		// A replay may be paid for after its events were sent.
		eventually(t, "the payment for "+what, func() bool { return w.spent("a")-a >= ofA && w.spent("b")-b >= ofB })
		if a, b = w.spent("a")-a, w.spent("b")-b; a > 1.25*ofA || b > 1.25*ofB {
			t.Errorf("%s: %.1f and %.1f request units, want about %v and %v", what, a, b, ofA, ofB)
		}
	}
	all := clientv3.WithRange("z")
	costs("a list", 200, 600, doing(client, clientv3.OpGet("a", all)))
	costs("a sort", 33, 100, doing(client, clientv3.OpGet("a", all, clientv3.WithLimit(1), clientv3.WithSort(clientv3.SortByValue, clientv3.SortDescend))))
	costs("a filter", 5, 15, doing(client, clientv3.OpGet("a", all, clientv3.WithMinModRev(99))))
	values := []clientv3.Cmp{clientv3.Compare(clientv3.Value("b/").WithPrefix(), "!=", "")}
	costs("a comparison in a command", 5, 100, doing(client, clientv3.OpTxn(values, []clientv3.Op{clientv3.OpPut("a/x", "")}, nil)))
	costs("a replay, which passes over the other's keys", 150, 0, func(ctx context.Context) error {
		events := <-client.Watch(ctx, "a/0", clientv3.WithPrefix(), clientv3.WithRev(1))
		return events.Err()
	})
	w.set("-n b --throughput 400")
	overdraw(t, client, "b/")
	expect(t, "behind another key", w.isThrottled(doing(client, clientv3.OpPut("a/x", ""), clientv3.OpPut("b/x", ""))), true)
	expect(t, "the other tenant alone", w.isThrottled(doing(client, clientv3.OpPut("a/x", ""))), false)
}

func TestWhatOnlyLooksUrgentWaitsAndDelaysNoHeartbeat(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1)
	client := newClient(t, w.Endpoints()...)
	lease, large := must(client.Grant(deadline(t), 600)).ID, "/a/leases/default/large"
	must(client.Put(deadline(t), large, strings.Repeat("v", 1<<20)))
	for _, name := range []string{"a", "b"} {
		w.set(fmt.Sprintf("-n %s --prefixes /%[1]s/ --throughput 400", name))
		overdraw(t, client, "/"+name+"/")
	}
	lock := func(prefix string, bytes int) func(context.Context) error {
		return doing(client, clientv3.OpPut(fmt.Sprintf("%slock/%x", prefix, lease), strings.Repeat("v", bytes), clientv3.WithLease(lease)))
	}
	together := func(times int, call func(context.Context) error) func(context.Context) error {
		return func(ctx context.Context) error {
			var all sync.WaitGroup
			for range times {
				// Whether they wait is read from the metrics.
				all.Go(func() { _ = call(ctx) })
			}
			all.Wait()
			return nil
		}
	}
	replay := func(ctx context.Context) error {
		events := <-client.Watch(ctx, large, clientv3.WithRev(1))
		return events.Err()
	}
	expect(t, "a small lock", w.isThrottled(lock("/a/", 10)), false)
	expect(t, "a large one", w.isThrottled(lock("/a/", 10_000)), true)
	expect(t, "a read of a large Lease", w.isThrottled(doing(client, clientv3.OpGet(large))), true)
	expect(t, "a replay", w.isThrottled(replay), false)
	expect(t, "several", slices.ContainsFunc(make([]int, 9), func(int) bool { return w.isThrottled(replay) }), true)
	before := w.total(`orrery_throttled_requests_total{tenant="system/heartbeats"`)
	check(t, together(250, lock("/a/", 3000))(deadline(t)))
	expect(t, "many small locks", w.total(`orrery_throttled_requests_total{tenant="system/heartbeats"`) > before, true)
	expect(t, "another tenant's lock", w.isThrottled(lock("/b/", 10)), false)
	expect(t, "the same tenant's heartbeat", w.isThrottled(doing(client, clientv3.OpPut("/a/leases/kube-node-lease/n", ""))), false)
}

func TestManyClientsAtOnceDoNotExceedALimit(t *testing.T) {
	t.Parallel()
	expect(t, "most keys", mostKeysUnderALimitOfThree(t, ""), int64(3))
	expect(t, "more at a server that is broken on purpose", mostKeysUnderALimitOfThree(t, "limits-not-applied=return") > 3, true)
}

// mostKeysUnderALimitOfThree lets 64 clients create keys by three services at three members, with restarts between rounds.
func mostKeysUnderALimitOfThree(t *testing.T, failpoints string) (most int64) {
	w := startBrokenWatcher(t, 3, failpoints)
	w.set("--limit shop/ --max-keys 3")
	for range 3 {
		var clients []*clientv3.Client
		for _, endpoint := range w.Endpoints() {
			clients = append(clients, newClient(t, endpoint))
			must(clients[len(clients)-1].Delete(deadline(t), "shop/", clientv3.WithPrefix()))
		}
		var all sync.WaitGroup
		var created atomic.Int64
		for n := range 64 {
			all.Go(func() {
				client, key, ctx := clients[n%3], fmt.Sprint("shop/", n), deadline(t)
				var err error
				switch n / 3 % 3 {
				case 0:
					_, err = client.Put(ctx, key, "")
				case 1:
					_, err = v3lockpb.NewLockClient(client.ActiveConnection()).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(key)})
				default:
					_, err = v3electionpb.NewElectionClient(client.ActiveConnection()).Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(key)})
				}
				if err == nil {
					created.Add(1)
				} else if !strings.Contains(err.Error(), "would exceed their limit of 3 keys") {
					t.Error(err)
				}
			})
		}
		all.Wait()
		for _, client := range clients {
			expect(t, "keys", must(client.Get(deadline(t), "shop/", clientv3.WithPrefix())).Count, created.Load())
		}
		most = max(most, created.Load())
		for _, member := range w.Members {
			member.Kill()
		}
		check(t, w.Start())
	}
	return most
}

// A member that is down can't agree to the newer format, as one of an earlier release can't.
func TestALimitHoldsWithoutAllMembersAndBecomesExactWithThem(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 3)
	client, away := newClient(t, w.Endpoints()[0]), w.Members[2]
	w.set("--throughput 100000")
	away.Kill()
	eventually(t, "the limit is set", func() bool {
		_, err := w.Throughput("set --limit shop/ --max-keys 1")
		return err == nil
	})
	must(client.Put(deadline(t), "shop/a", ""))
	fails(t, doing(client, clientv3.OpPut("shop/b", ""))(deadline(t)), "limit of 1 keys")
	// A member records a format in its data directory before the cluster activates it.
	isExact := func() bool {
		var dir struct{ Format int }
		check(t, json.Unmarshal(must(os.ReadFile(w.Members[0].Argument("--data-dir")+"/member/orrery.json")), &dir))
		return dir.Format >= 6
	}
	expect(t, "exact before", isExact(), false)
	check(t, away.Start())
	eventually(t, "the format is raised", func() bool {
		return slices.ContainsFunc(w.Members, func(m *members.Member) bool { return m.Logged(`activated newer command format","format":6`) > 0 })
	})
	expect(t, "exact afterwards", isExact(), true)
	w.shows("shop/ 1 of 1")
}
