package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"orrery.invalid/tests/members"
)

// workload is the initial contents of the store, and the requests that follow.
type workload struct {
	stored   size
	requests []arrival
	// Further flags of the members.
	flags []string
}

// trial is a new cluster that is ready for one workload: its store is filled, and its watches are open.
type trial struct {
	world       *world
	watches     *watches
	endWatching context.CancelFunc
	filling     time.Duration
}

func prepareTrial(ctx context.Context, s *setup, of server, load workload) (*trial, error) {
	if deaths := number(load.requests, podGet); deaths > load.stored.pods {
		return nil, fmt.Errorf("%d pods are too few: %d end", load.stored.pods, deaths)
	}
	c, err := s.start(ctx, of, load.flags...)
	if err != nil {
		return nil, err
	}
	w, err := newWorld(c, load.stored, number(load.requests, podCreate))
	if err != nil {
		c.stop()
		return nil, err
	}
	watching, endWatching := context.WithCancel(ctx)
	t := &trial{world: w, endWatching: endWatching}
	began := time.Now()
	if err = w.fill(ctx); err == nil {
		t.filling = time.Since(began)
		t.watches, err = w.watch(watching)
	}
	if err != nil {
		defer t.close()
		return nil, t.explain(err)
	}
	return t, nil
}

// close stops the cluster, and removes its data.
func (t *trial) close() {
	t.endWatching()
	if t.watches != nil {
		t.watches.running.Wait()
	}
	t.world.close()
	t.world.cluster.stop()
}

// explain adds the end of the members' logs to an error.
func (t *trial) explain(err error) error {
	c := t.world.cluster
	return fmt.Errorf("%s with %d nodes: %w%s", c.of.name, t.world.size.leases, err, c.logged())
}

// run sends the requests, and returns once duration has passed and the watches have caught up.
func (t *trial) run(ctx context.Context, loop openLoop, requests []arrival, duration time.Duration) (*outcome, error) {
	w := t.world
	var before, after []members.Usage
	var errBefore, errAfter error
	var own time.Duration
	loop.send = w.send
	r, err := loop.run(ctx, requests, duration, func() {
		t.watches.counting.Store(true)
		before, errBefore = w.cluster.usage()
		own = ownCPU()
	}, func() {
		t.watches.counting.Store(false)
		after, errAfter = w.cluster.usage()
		own = ownCPU() - own
	})
	if err := errors.Join(err, errBefore, errAfter); err != nil {
		return nil, t.explain(err)
	}
	o := t.conclude(ctx, r)
	o.use(before, after, own)
	o.tell(os.Stderr)
	return o, ctx.Err()
}

// conclude waits for the watches to catch up, and returns the outcome of the recorded requests.
func (t *trial) conclude(ctx context.Context, r *record) *outcome {
	w := t.world
	o := &outcome{
		Server: w.cluster.of.name, Nodes: w.size.leases, Filling: t.filling.Seconds(),
		Verbs: map[string]summary{}, Threads: map[string]float64{},
	}
	if err := t.watches.settle(ctx, w); err != nil {
		o.WatchFault = err.Error()
	}
	o.count(r, t.watches, w)
	return o
}

// number returns how many of the requests have a verb.
func number(all []arrival, of verb) int {
	found := 0
	for _, one := range all {
		if one.verb == of {
			found++
		}
	}
	return found
}
