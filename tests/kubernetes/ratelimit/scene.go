package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"net/rpc"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	// Requests a second of each quiet tenant, by the clock, puts and gets in turn. The second keeps the two cores busy
	// for two thirds of the time, since its writes come one by one.
	lightRate, busyRate = 100, 500
	keys, valueBytes    = 2000, 1000
)

// scene is two quiet tenants, a noisy one and an admin.
type scene struct {
	quiet []*clientv3.Client
	admin *clientv3.Client
	noisy *rpc.Client
	failures
	// On the members' disk.
	dir string
}

func newScene(ctx context.Context, s *store) (*scene, error) {
	var clients []*clientv3.Client
	for _, name := range []string{"one", "two", "root"} {
		client, err := s.client(name)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { client.Close() })
		clients = append(clients, client)
	}
	c := &scene{quiet: clients[:2], admin: clients[2], dir: s.home}
	for n := range keys {
		if _, err := c.admin.Put(ctx, noisyKey(n), string(value(valueBytes))); err != nil {
			return nil, err
		}
	}
	access, err := s.access("noisy")
	if err == nil {
		c.noisy, err = startNoisy(ctx, access)
	}
	return c, err
}

// noise goes on until it is told to end, and then waits for its requests.
func (c *scene) noise() (end func()) {
	c.count(c.noisy.Call("Noisy.Flood", true, nil))
	return func() { c.count(c.noisy.Call("Noisy.Flood", false, nil)) }
}

func (c *scene) account() (account Account) {
	c.count(c.noisy.Call("Noisy.Tell", None(false), &account))
	return account
}

// allFailed counts the requests of all tenants.
func (c *scene) allFailed() int64 { return c.account().Failed + c.failed.Load() }

// rate is the request units a second that the noisy one is charged while something happens.
func (c *scene) rate(meanwhile func()) float64 {
	before := c.account()
	meanwhile()
	after := c.account()
	return (after.Units - before.Units) / after.At.Sub(before.At).Seconds()
}

// run is what the quiet tenants do.
type run struct {
	// Requests a second of each.
	rate    int
	lasting time.Duration
	// Puts of the noisy one's keys that each of their own takes along in one transaction.
	riders int
}

// others runs the quiet tenants and the admin, and returns their latencies.
func (c *scene) others(ctx context.Context, r run) (tenants, admin []time.Duration) {
	var admins sync.WaitGroup
	admins.Go(func() {
		admin = c.paced(10, r.lasting, func(n int) error {
			_, err := c.admin.Do(ctx, []clientv3.Op{clientv3.OpGet(noisyKey(0)), clientv3.OpDelete(noisyKey(1 + n%1000))}[n%2])
			return err
		})
	})
	tenants = c.paced(float64(2*r.rate), r.lasting, func(n int) error {
		key := fmt.Sprint("quiet/", n%2, "/", rand.IntN(keys))
		operation := clientv3.OpGet(key)
		if n/2%2 == 0 {
			operation = putWith(key, r.riders)
		}
		_, err := c.quiet[n%2].Do(ctx, operation)
		return err
	})
	admins.Wait()
	return tenants, admin
}

func putWith(key string, riders int) clientv3.Op {
	puts, first := []clientv3.Op{clientv3.OpPut(key, string(value(valueBytes)))}, rand.IntN(keys-riders)
	if riders == 0 {
		return puts[0]
	}
	for n := range riders {
		puts = append(puts, clientv3.OpPut(noisyKey(first+n), string(value(valueBytes))))
	}
	return clientv3.OpTxn(nil, puts, nil)
}

// watched is [scene.others], and logs their longest request beside what the machine has made anybody wait.
func (c *scene) watched(ctx context.Context, name string, lasting time.Duration) (tenants, admin []time.Duration) {
	machine := members.WatchMachine(c.dir, func() { tenants, admin = c.others(ctx, run{rate: busyRate, lasting: lasting}) })
	log.Printf("%s: the others waited %s; %s", name, members.Tail(tenants), machine)
	return tenants, admin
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
	end := c.noise()
	var beside, admin []time.Duration
	rate := c.rate(func() { beside, admin = c.watched(ctx, "noisy", lasting) })
	end()
	after, _ := c.watched(ctx, "idle", lasting/2)
	return comparison{members.P99(append(before, after...)), members.P99(beside), slices.Max(admin), rate}
}
