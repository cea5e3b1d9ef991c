package main

// Compares two builds by the method of package paired.

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"orrery.invalid/tests/paired"
)

const baselineName = "baseline"

// pair is the outcomes of the server under test and of the baseline.
type pair [2]*outcome

func buildsMode(flags *flag.FlagSet) func(context.Context, *setup) error {
	var p plan
	p.take(flags, 30*time.Second)
	baseline := flags.String("baseline", "", "the build to compare with")
	names := flags.String("workloads", "mix-5000", "mix-NODES, leases-RATE or idle, separated by commas")
	pairs := flags.Int("pairs", 6, "pairs of new clusters for each workload")
	return func(ctx context.Context, s *setup) error {
		if _, err := os.Stat(*baseline); err != nil {
			return fmt.Errorf("--baseline must name the build to compare with: %w", err)
		}
		if *pairs < 2 {
			return errors.New("--pairs: a standard error needs at least two")
		}
		if err := p.validate(); err != nil {
			return err
		}
		// Both clusters count the same requests only if counting starts and ends at a change of turns.
		p.warm, p.window = roundUpToTurns(p.warm), roundUpToTurns(p.window)
		var loads []workload
		each := strings.Split(*names, ",")
		for _, name := range each {
			load, err := p.workload(name)
			if err != nil {
				return err
			}
			loads = append(loads, load)
		}
		servers := [2]server{{oursName, s.ours}, {baselineName, *baseline}}
		for at, load := range loads {
			all, err := p.measurePairs(ctx, s, servers, load, *pairs)
			if err != nil {
				return err
			}
			fmt.Printf("\n%s: %d pairs, %v of load after %v\n\n", each[at], len(all), p.window, p.warm)
			comparePairs(all).Print(os.Stdout)
		}
		return nil
	}
}

// workload returns the workload of a name in --workloads.
func (p *plan) workload(name string) (workload, error) {
	kind, digits, _ := strings.Cut(name, "-")
	amount, err := strconv.Atoi(digits)
	hasAmount := err == nil && amount > 0
	switch {
	case name == "idle":
		return p.leaseUpdates(0), nil
	case kind == "leases" && hasAmount:
		return p.leaseUpdates(amount), nil
	case kind == "mix" && hasAmount:
		return p.mix(amount, p.warm+p.window), nil
	}
	return workload{}, fmt.Errorf("--workloads: %q is not mix-NODES, leases-RATE or idle", name)
}

// leaseUpdates returns a workload of only that many Lease updates per second.
func (p *plan) leaseUpdates(rate int) workload {
	nodes := rate * int(leasePeriod/time.Second)
	all := p.mix(nodes, p.warm+p.window).requests
	return workload{
		stored:   size{leases: nodes, resources: p.resources},
		requests: slices.DeleteFunc(all, func(a arrival) bool { return a.verb != leaseUpdate }),
	}
}

func (p *plan) measurePairs(ctx context.Context, s *setup, servers [2]server, load workload, count int) ([]pair, error) {
	var all []pair
	for round := range count {
		// Neither build is always the first to be filled, or to get the load.
		first := round % 2
		both, err := p.measurePair(ctx, s, [2]server{servers[first], servers[1-first]}, load)
		if err != nil {
			return nil, err
		}
		for _, o := range both {
			o.Round = round
			// A build that drops work would seem to be the faster one.
			if err := errors.Join(s.results.write("builds", o), o.incomplete()); err != nil {
				return nil, err
			}
		}
		all = append(all, pair{both[first], both[1-first]})
	}
	return all, nil
}

// measurePair gives new clusters of two servers the same workload, in turns.
func (p *plan) measurePair(ctx context.Context, s *setup, servers [2]server, load workload) (both [2]*outcome, err error) {
	var trials [2]*trial
	for at, of := range servers {
		if trials[at], err = prepareTrial(ctx, s, of, load); err != nil {
			return both, err
		}
		defer trials[at].close()
	}
	requests := [2][]arrival{interleave(0, load.requests), interleave(1, load.requests)}
	var failures [2]error
	var running sync.WaitGroup
	for at, t := range trials {
		running.Go(func() {
			both[at], failures[at] = t.run(ctx, p.openLoop(2*p.warm), requests[at], 2*(p.warm+p.window))
		})
	}
	running.Wait()
	return both, errors.Join(failures[:]...)
}

func roundUpToTurns(d time.Duration) time.Duration {
	return (d + paired.Turn - 1).Truncate(paired.Turn)
}

// interleave moves the requests into the turns of cluster 0 or 1.
func interleave(cluster int, requests []arrival) []arrival {
	moved := slices.Clone(requests)
	for at := range moved {
		moved[at].at = paired.Interleave(cluster, moved[at].at)
	}
	return moved
}

// incomplete returns an error if a request failed, or a watch was wrong.
func (o *outcome) incomplete() error {
	switch {
	case o.Failed > 0:
		return fmt.Errorf("%s: %d of %d requests failed", o.Server, o.Failed, o.Requests)
	case o.WatchFault != "":
		return fmt.Errorf("%s: %s", o.Server, o.WatchFault)
	}
	return nil
}
