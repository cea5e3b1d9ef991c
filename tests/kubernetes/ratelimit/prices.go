package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	shapes = 150
	// Each shape is repeated for this long, by this many callers. CPU time is known to 10 ms.
	shapeTime, shapeCallers = 400 * time.Millisecond, 8
)

// usage is what `orrery rate-limit show` says of a tenant, summed over its minutes.
type usage struct{ RequestUnits, Requests, Throttled float64 }

// usageOf adds up all tenants for an empty name.
func (s *store) usageOf(name string) (sum usage, err error) {
	var shown struct {
		Tenants []struct {
			Name    string
			Minutes []usage
		}
	}
	err = s.tool.ThroughputAs(&shown, "show")
	for _, tenant := range shown.Tenants {
		for _, it := range tenant.Minutes {
			if name == "" || name == tenant.Name {
				sum = usage{sum.RequestUnits + it.RequestUnits, sum.Requests + it.Requests, sum.Throttled + it.Throttled}
			}
		}
	}
	return sum, err
}

// measurePrices compares the CPU time that a request unit buys in random shapes of requests with that of plain ones.
func measurePrices(ctx context.Context, s *store) error {
	client, err := s.client("one")
	if err != nil {
		return err
	}
	defer client.Close()
	g := generator{Rand: rand.New(rand.NewPCG(s.seed, 0))}
	if g.filled, err = fill(ctx, client, g.Rand); err != nil {
		return err
	}
	if _, err := s.tool.Throughput("set --observe"); err != nil {
		return err
	}
	plain := [2]shape{shapeOf("plain get", clientv3.OpGet(datasets[0].key(1))), shapeOf("plain put", clientv3.OpPut("plain", string(value(256))))}
	var baselines [2][]float64
	var worst float64
	for n := range shapes {
		// In between, since the machine's speed changes.
		if at := n % 20; at < len(plain) {
			cost, err := s.cpuPerUnit(ctx, client, plain[at])
			if err != nil {
				return err
			}
			baselines[at] = append(baselines[at], cost)
		}
		cost, err := s.cpuPerUnit(ctx, client, g.shape())
		if err != nil {
			return err
		}
		worst = max(worst, cost)
	}
	get, put := members.Median(baselines[0]), members.Median(baselines[1])
	log.Printf("µs for a request unit: %.1f in a get, %.1f in a put, %.1f at most", get, put, worst)
	row(fmt.Sprintf("CPU per RU, worst of %d shapes, relative to a get or put", shapes), worst/min(get, put), "<=", 5, "x")
	return nil
}

// cpuPerUnit is in microseconds, of all members together.
func (s *store) cpuPerUnit(ctx context.Context, client *clientv3.Client, it shape) (float64, error) {
	before, unshown := s.usageOf("")
	start, unread := s.cpu()
	begun, failures := time.Now(), make([]error, shapeCallers)
	var all sync.WaitGroup
	for n := range failures {
		all.Go(func() {
			for failures[n] == nil && time.Since(begun) < shapeTime {
				failures[n] = it.call(ctx, client)
			}
		})
	}
	all.Wait()
	end, unreadAfter := s.cpu()
	after, unshownAfter := s.usageOf("")
	if err := errors.Join(unshown, unread, cmp.Or(failures...), unreadAfter, unshownAfter); err != nil {
		return 0, fmt.Errorf("%s: %w", it.name, err)
	}
	cost := float64((end - start).Microseconds()) / (after.RequestUnits - before.RequestUnits)
	log.Printf("%6.1f µs/RU  %s", cost, it.name)
	return cost, nil
}
