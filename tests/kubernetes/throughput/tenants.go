package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	"orrery.invalid/tests/members"
)

const (
	// Each quiet tenant makes so many requests a second by the clock, puts and gets in turn.
	quietRate = 500
	// The noisy one always has so many under way, and would take all that the store can do.
	noisyWriters, noisyListers = 64, 8
	keys, valueBytes, pageKeys = 2000, 1000, 500
	// Rounds of short runs that are compared.
	turns = 9
	// What its requests cost.
	putUnits, listUnits = 5.8, 1056
)

// scene is two quiet tenants, a noisy one and an admin.
type scene struct {
	quiet                 []*clientv3.Client
	writer, lister, admin *clientv3.Client
	failed                atomic.Int64
	// On the members' disk.
	dir string
	// Hundredths of the request units that the noisy one was charged.
	charged atomic.Int64
}

func newScene(ctx context.Context, s *store) (*scene, error) {
	var clients []*clientv3.Client
	for _, name := range []string{"one", "two", "noisy", "noisy", "root"} {
		client, err := s.client(name)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { client.Close() })
		clients = append(clients, client)
	}
	c := &scene{quiet: clients[:2], writer: clients[2], lister: clients[3], admin: clients[4], dir: s.home}
	for n := range keys {
		if _, err := c.admin.Put(ctx, fmt.Sprintf("noisy/%04d", n), string(value(valueBytes))); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// value has so many random bytes, a multiple of 8.
func value(length int) []byte {
	bytes := make([]byte, length)
	for at := 0; at < length; at += 8 {
		binary.LittleEndian.PutUint64(bytes[at:], rand.Uint64())
	}
	return bytes
}

// noisy makes one request of the noisy tenant.
func (c *scene) noisy(ctx context.Context, isList bool) error {
	var units float64
	var err error
	if key := fmt.Appendf(nil, "noisy/%04d", rand.IntN(keys-pageKeys)); isList {
		list := &pb.RangeRequest{Key: key, RangeEnd: []byte("noisy0"), Limit: pageKeys}
		units, err = members.Charged(ctx, c.listUnread, list)
	} else {
		put := &pb.PutRequest{Key: key, Value: value(valueBytes)}
		units, err = members.Charged(ctx, pb.NewKVClient(c.writer.ActiveConnection()).Put, put)
	}
	c.charged.Add(int64(math.Round(units * 100)))
	return err
}

// unread leaves answers as they are. Decoding lists would keep this program's collector busy, and so delay the
// quiet tenants before their requests have reached the store.
type unread struct{ encoding.CodecV2 }

func (unread) Unmarshal(mem.BufferSlice, any) error { return nil }

func (c *scene) listUnread(ctx context.Context, list *pb.RangeRequest, options ...grpc.CallOption) (*pb.RangeResponse, error) {
	options = append(options, grpc.ForceCodecV2(unread{encoding.GetCodecV2("proto")}))
	return pb.NewKVClient(c.lister.ActiveConnection()).Range(ctx, list, options...)
}

// noise goes on until it is told to end, and then waits for its requests.
func (c *scene) noise(ctx context.Context) (end func()) {
	var ended atomic.Bool
	var all sync.WaitGroup
	for n := range noisyWriters + noisyListers {
		all.Go(func() {
			for !ended.Load() && ctx.Err() == nil {
				c.count(c.noisy(ctx, n >= noisyWriters))
			}
		})
	}
	return func() { ended.Store(true); all.Wait() }
}

// withinBudget returns the p99 of the others while the noisy one spends a budget by the clock, half on each kind.
func (c *scene) withinBudget(ctx context.Context, lasting time.Duration, budget int) time.Duration {
	var all sync.WaitGroup
	for isList, price := range map[bool]float64{false: putUnits, true: listUnits} {
		all.Go(func() { c.paced(float64(budget)/2/price, lasting, func(int) error { return c.noisy(ctx, isList) }) })
	}
	took, _ := c.others(ctx, lasting)
	all.Wait()
	return p99(took)
}

// inTurns returns what the noise does to the p99 of the others, against a tenant that is idle and one that keeps to
// its budget: the medians of several short runs, since one stall of the machine decides the p99 of a single run.
func (c *scene) inTurns(ctx context.Context, lasting time.Duration, budget int) (toIdle, toWithin float64) {
	var ratios [2][]float64
	for range turns {
		within := c.withinBudget(ctx, lasting/turns, budget)
		end := c.noise(ctx)
		beside, _ := c.others(ctx, lasting/turns)
		end()
		idle, _ := c.others(ctx, lasting/turns)
		log.Printf("p99 of the others: %v within its budget, %v beside the noise, %v if it is idle", within, p99(beside), p99(idle))
		for at, other := range []time.Duration{p99(idle), within} {
			ratios[at] = append(ratios[at], p99(beside).Seconds()/other.Seconds())
		}
	}
	return median(ratios[0]), median(ratios[1])
}

func median(all []float64) float64 {
	sorted := slices.Sorted(slices.Values(all))
	return (sorted[(len(all)-1)/2] + sorted[len(all)/2]) / 2
}

var p99 = members.P99

func (c *scene) count(err error) {
	if err != nil && c.failed.Add(1) <= 3 {
		log.Print("a request has failed: ", err)
	}
}

// paced returns how long each request has taken from when it was due.
func (c *scene) paced(rate float64, lasting time.Duration, request func(n int) error) []time.Duration {
	took, begun := make([]time.Duration, int(lasting.Seconds()*rate)), time.Now()
	var all sync.WaitGroup
	for n := range took {
		due := begun.Add(time.Duration(float64(n) / rate * float64(time.Second)))
		time.Sleep(time.Until(due))
		all.Go(func() { c.count(request(n)); took[n] = time.Since(due) })
	}
	all.Wait()
	return took
}

// others runs the quiet tenants and the admin for a time, and returns their latencies.
func (c *scene) others(ctx context.Context, lasting time.Duration) (tenants, admin []time.Duration) {
	var admins sync.WaitGroup
	admins.Go(func() {
		admin = c.paced(10, lasting, func(n int) error {
			ops := []clientv3.Op{clientv3.OpGet("noisy/0000"), clientv3.OpDelete(fmt.Sprintf("noisy/%04d", 1+n%1000))}
			_, err := c.admin.Do(ctx, ops[n%2])
			return err
		})
	})
	tenants = c.paced(2*quietRate, lasting, func(n int) error {
		key := fmt.Sprint("quiet/", n%2, "/", rand.IntN(keys))
		_, err := c.quiet[n%2].Do(ctx, []clientv3.Op{clientv3.OpPut(key, string(value(valueBytes))), clientv3.OpGet(key)}[n/2%2])
		return err
	})
	admins.Wait()
	return tenants, admin
}

// watched is [scene.others], and logs their longest request beside what the machine has made anybody wait.
func (c *scene) watched(ctx context.Context, name string, lasting time.Duration) (tenants, admin []time.Duration) {
	machine := members.WatchMachine(c.dir, func() { tenants, admin = c.others(ctx, lasting) })
	log.Printf("%s: the others waited %s; %s", name, members.Tail(tenants), machine)
	return tenants, admin
}

// rate is the request units a second that the noisy one is charged while something happens.
func (c *scene) rate(meanwhile func()) float64 {
	before, begun := c.charged.Load(), time.Now()
	meanwhile()
	return float64(c.charged.Load()-before) / 100 / time.Since(begun).Seconds()
}

// comparison is the p99 of the others without the noise and beside it, the admin's longest request meanwhile, and the
// noisy one's request units a second.
type comparison struct {
	quiet, noisy, admin time.Duration
	rate                float64
}

// compared runs the others without noise, with it, and without again.
func (c *scene) compared(ctx context.Context, lasting time.Duration, beforeNoise func()) comparison {
	before, _ := c.watched(ctx, "idle", lasting/2)
	beforeNoise()
	end := c.noise(ctx)
	var beside, admin []time.Duration
	rate := c.rate(func() { beside, admin = c.watched(ctx, "noisy", lasting) })
	end()
	after, _ := c.watched(ctx, "idle", lasting/2)
	return comparison{p99(append(before, after...)), p99(beside), slices.Max(admin), rate}
}

func measureTenants(ctx context.Context, s *store) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	budget, err := s.third()
	c, unready := newScene(ctx, s)
	if err = errors.Join(err, unready, s.give("one", budget), s.give("two", budget)); err != nil {
		return err
	}
	// Only now, or it would have idle time to spend.
	found := c.compared(ctx, s.time, func() { err = s.give("noisy", budget) })
	log.Printf("p99 of the others: %v if it is idle, %v beside the noise", found.quiet, found.noisy)
	toIdle, toWithin := c.inTurns(ctx, s.time, budget)
	row("p99 of the others, against a run in which it is idle", toIdle, "<=", 1.2, "x")
	row("the same, against one in which it keeps to its budget", toWithin, "<=", 1.2, "x")
	row("what the noisy one gets of its budget", 100*found.rate/float64(budget), ">=", 95, "%")
	row("by how much that differs from its budget", math.Abs(100*found.rate/float64(budget)-100), "<=", 5, "%")
	row("an admin's longest get or delete meanwhile", found.admin.Milliseconds(), "<", 100, "ms")

	_, unremoved := s.tool.Throughput("set -n noisy --remove")
	if err = errors.Join(err, unremoved, s.give("noisy", budget/2)); err != nil {
		return err
	}
	end := c.noise(ctx)
	defer end()
	var longest time.Duration
	for _, next := range []int{budget, budget / 2, budget, budget / 2} {
		time.Sleep(3 * time.Second)
		begun := time.Now()
		if err := s.give("noisy", next); err != nil {
			return err
		}
		// In force at the end of the first quarter of a second that is nearer to the new budget than to the old.
		for isLow := next < budget; time.Since(begun) < 10*time.Second; {
			if rate := c.rate(func() { time.Sleep(250 * time.Millisecond) }); rate < 0.75*float64(budget) == isLow {
				break
			}
		}
		longest = max(longest, time.Since(begun))
	}
	row("a budget doubled or halved: until it is in force", longest, "<", 1, "s")
	row("requests of all tenants that failed", c.failed.Load(), "<=", 0, "")
	return nil
}

// measureEtcd shows the same scene at a store without budgets.
func measureEtcd(ctx context.Context, s *store) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	c, err := newScene(ctx, s)
	if err == nil {
		found := c.compared(ctx, s.time/3, func() {})
		log.Printf("etcd: p99 of the others %v if it is idle, %v beside the noise; an admin waited %v; %d requests failed",
			found.quiet, found.noisy, found.admin, c.failed.Load())
	}
	return err
}
