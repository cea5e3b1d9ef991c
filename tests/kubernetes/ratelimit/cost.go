package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/paired"
)

const (
	// Two stores of one build differ by a few per cent for as long as they run, so there are several pairs.
	pairs = 10
	// Of each store, with 256 requests under way in all.
	costClients, costCallers = 4, 64
	costKeys, costBytes      = 100_000, 256
)

// loaded is a store with clients.
type loaded struct {
	*store
	clients []pb.KVClient
}

// ratios compare two builds.
type ratios struct {
	// Requests a second, for each round of four slices.
	rates []float64
	// Requests for a second of the members' processor time, in which this program's own work cannot hide a
	// difference; for each pair of stores.
	yields []float64
}

type request func(context.Context, pb.KVClient) error

// measureCost compares stores without budgets with those of an earlier build.
func (o options) measureCost(ctx context.Context) error {
	o.time /= pairs
	var puts, gets ratios
	err := inPairs(ctx, pairs, [2]side{{o, o.server}, {o, o.before}}, func(ctx context.Context, now, before *store) error {
		return comparePair(ctx, now, before, &puts, &gets)
	})
	if err != nil {
		return err
	}
	row("no rate limits: puts/s relative to the baseline", puts.worse(), ">=", 0.98, "")
	row("no rate limits: linearizable gets/s relative to the baseline", gets.worse(), ">=", 0.98, "")
	return nil
}

// side is how one store of each pair is started.
type side struct {
	options
	binary string
}

// inPairs starts count pairs of stores, one pair at a time, and passes them to measure in the order of sides.
func inPairs(ctx context.Context, count int, sides [2]side, measure func(context.Context, *store, *store) error) error {
	for pair := range count {
		// Neither is always the one that starts first.
		a, b := sides[pair%2], sides[1-pair%2]
		err := a.with(ctx, a.binary, fmt.Sprint("first-", pair), func(ctx context.Context, first *store) error {
			return b.with(ctx, b.binary, fmt.Sprint("second-", pair), func(ctx context.Context, second *store) error {
				both := [2]*store{first, second}
				return measure(ctx, both[pair%2], both[1-pair%2])
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// worse is the lower one of the two medians: a stall of the machine falls into a single slice.
func (r ratios) worse() string {
	log.Printf("%.3f by the clock, %.3f by processor time, of %.2f", members.Median(r.rates), members.Median(r.yields), r.yields)
	return fmt.Sprintf("%.3f", min(members.Median(r.rates), members.Median(r.yields)))
}

func comparePair(ctx context.Context, now, before *store, puts, gets *ratios) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	both, err := connect(ctx, now, before)
	if err == nil {
		err = puts.add(ctx, both, randomPut)
	}
	if err != nil {
		return err
	}
	return gets.add(ctx, both, randomGet)
}

// connect gives two stores their clients, until the context ends.
func connect(ctx context.Context, first, second *store) ([2]*loaded, error) {
	both := [2]*loaded{{store: first}, {store: second}}
	for _, l := range both {
		for range costClients {
			client, err := l.client("one")
			if err != nil {
				return both, err
			}
			context.AfterFunc(ctx, func() { client.Close() })
			l.clients = append(l.clients, pb.NewKVClient(client.ActiveConnection()))
		}
	}
	return both, nil
}

func costKey(number int) []byte { return fmt.Appendf(nil, "cost/%011d", number) }

func randomPut(ctx context.Context, kv pb.KVClient) error {
	_, err := kv.Put(ctx, &pb.PutRequest{Key: costKey(rand.IntN(costKeys)), Value: value(costBytes)})
	return err
}

func randomGet(ctx context.Context, kv pb.KVClient) error {
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: costKey(rand.IntN(costKeys))})
	return err
}

// add loads both stores in turns.
func (r *ratios) add(ctx context.Context, both [2]*loaded, one request) error {
	var used [2]time.Duration
	var requests [2]float64
	for at, l := range both {
		cpu, err := l.cpu()
		if err != nil {
			return err
		}
		used[at] = -cpu
	}
	for range both[0].time / paired.Turn / 2 {
		var rates [2]float64
		for _, at := range paired.Order {
			begun := time.Now()
			done, err := both[at].load(ctx, one)
			if err != nil {
				return err
			}
			requests[at], rates[at] = requests[at]+done, rates[at]+done/time.Since(begun).Seconds()
		}
		r.rates = append(r.rates, rates[0]/rates[1])
	}
	for at, l := range both {
		cpu, err := l.cpu()
		if err != nil {
			return err
		}
		requests[at] /= (used[at] + cpu).Seconds()
	}
	r.yields = append(r.yields, requests[0]/requests[1])
	return nil
}

// load makes requests for one slice, and returns how many.
func (l *loaded) load(ctx context.Context, one request) (float64, error) {
	begun, failures := time.Now(), make([]error, costClients*costCallers)
	var done atomic.Int64
	var all sync.WaitGroup
	for n := range failures {
		all.Go(func() {
			for failures[n] == nil && time.Since(begun) < paired.Turn {
				failures[n] = one(ctx, l.clients[n%costClients])
				done.Add(1)
			}
		})
	}
	all.Wait()
	return float64(done.Load()), cmp.Or(failures...)
}

// cpu is the processor time of all members so far.
func (s *store) cpu() (all time.Duration, err error) {
	for _, member := range s.Members {
		used, err := member.Process.Usage()
		if err != nil {
			return 0, err
		}
		all += used.CPU
	}
	return all, nil
}
