package main

// Runs an operator's task on a large store while kube-apiserver's load continues.

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"

	"orrery.invalid/tests/output"
)

// operation is the flags that the modes `large-store` and `replace-member` share.
type operation struct {
	plan
	nodeCount int
	storeMiB  int
}

// take defines the flags, with the given number of nodes and store size as defaults.
func (o *operation) take(flags *flag.FlagSet, nodes, storeMiB int) {
	o.plan.take(flags, 20*time.Minute)
	flags.Lookup("window").Usage = "time limit of the operation"
	// Each compaction reads the whole store for its hash, so the interval is that of a real cluster.
	o.compact = 5 * time.Minute
	flags.Lookup("compact").DefValue = o.compact.String()
	flags.IntVar(&o.nodeCount, "nodes", nodes, "nodes whose load runs meanwhile")
	flags.IntVar(&o.storeMiB, "store-mib", storeMiB, "MiB of Secrets stored beforehand")
}

func (o *operation) validate() error {
	if o.nodeCount < 1 || o.storeMiB < 1 {
		return errors.New("--nodes and --store-mib must be positive")
	}
	return o.plan.validate()
}

// prepare starts a cluster, and stores the cluster's objects and the Secrets.
func (o *operation) prepare(ctx context.Context, s *setup, of server) (*trial, workload, *secrets, error) {
	load := o.mix(o.nodeCount, o.warm+o.window)
	// The quota allows for the history of the Secrets.
	load.flags = []string{fmt.Sprintf("--quota-backend-bytes=%d", (2*int64(o.storeMiB)+8<<10)<<20)}
	t, err := prepareTrial(ctx, s, of, load)
	if err != nil {
		return nil, load, nil, err
	}
	stored := newSecrets(o.storeMiB)
	if err := stored.write(ctx, t.world.servers[0].own.Client, stored.count); err != nil {
		defer t.close()
		return nil, load, nil, t.explain(err)
	}
	return t, load, stored, nil
}

// run performs the task after the warm-up, and counts the requests that are due until it returns. The
// task may replace members. Failed requests are part of the outcome, not an error.
func (o *operation) run(ctx context.Context, t *trial, load workload, task func(context.Context) error) (*outcome, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	loop := o.openLoop(o.warm)
	finished := make(chan struct{})
	var failure error
	isStarted := false
	loop.send, loop.stop = t.world.send, finished
	r, err := loop.run(ctx, load.requests, o.warm+o.window, func() {
		isStarted = true
		t.watches.counting.Store(true)
		go func() {
			defer close(finished)
			limited, cancel := context.WithTimeout(ctx, o.window)
			defer cancel()
			failure = task(limited)
		}()
	}, func() { t.watches.counting.Store(false) })
	if isStarted {
		<-finished
	}
	if r != nil {
		for text, count := range r.errors {
			fmt.Fprintf(os.Stderr, "%d times: %s\n", count, text)
		}
	}
	if err := errors.Join(err, failure); err != nil {
		return nil, t.explain(err)
	}
	return t.conclude(ctx, r), nil
}

// stopwatch lists the durations of a task's steps.
type stopwatch struct{ output.Table }

// time runs one step, and adds its name to an error.
func (s *stopwatch) time(name string, step func() error) error {
	began := time.Now()
	if err := step(); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	s.Row(name+", s", figure(time.Since(began).Seconds()))
	fmt.Fprintf(os.Stderr, "%s: %.1f s\n", name, time.Since(began).Seconds())
	return nil
}

// report prints the steps and the load's outcome, and returns an error if a request or a watch failed.
func (s *stopwatch) report(title string, o *outcome) error {
	lease := o.Verbs[leaseUpdate.String()]
	s.Rows = append([][]string{{"", o.Server}}, s.Rows...)
	s.Row("requests", fmt.Sprint(o.Requests))
	s.Row("failed requests", fmt.Sprint(o.Failed))
	s.Row("lease update p50, ms", figure(lease.P50))
	s.Row("lease update p99, ms", figure(lease.P99))
	s.Row("lease update max, ms", figure(lease.Max))
	s.Row("watch delay p99, ms", figure(o.Watch.P99))
	fmt.Printf("%s\n\n", title)
	s.Print(os.Stdout)
	return o.incomplete()
}
