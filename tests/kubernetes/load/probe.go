package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"time"

	"orrery.invalid/tests/members"
)

// plan is how the requests of nodes are measured.
type plan struct {
	sizes               []int
	warm, window        time.Duration
	searchWindow        time.Duration
	searchFrom          int
	searchLimit         int
	searchFor           time.Duration
	podsPerNode         int
	maxPods, nodeBytes  int
	resources, inFlight int
	timeout, target     time.Duration
	compact             time.Duration
	seed                uint64
}

// take defines the flags of the workload, which all modes with a schedule share.
func (p *plan) take(flags *flag.FlagSet, window time.Duration) {
	flags.DurationVar(&p.warm, "warm", 10*time.Second, "load before what is counted")
	flags.DurationVar(&p.window, "window", window, "load that is counted")
	flags.IntVar(&p.podsPerNode, "pods-per-node", 30, "pods stored beforehand")
	flags.IntVar(&p.maxPods, "max-pods", 150_000, "pods stored beforehand, at most")
	flags.IntVar(&p.nodeBytes, "node-bytes", 10*1024, "size of a node object")
	flags.IntVar(&p.resources, "resources", 60, "resources that each API server watches")
	flags.IntVar(&p.inFlight, "in-flight", 10_000, "requests that may wait for answers at once")
	flags.DurationVar(&p.timeout, "timeout", 10*time.Second, "for each request")
	flags.DurationVar(&p.compact, "compact", 30*time.Second, "between compactions; a cluster has 5m")
	flags.Uint64Var(&p.seed, "seed", 1, "of the schedule")
}

// validate checks the flags of `take`.
func (p *plan) validate() error {
	switch {
	case p.resources < resources:
		return fmt.Errorf("--resources: %d of them have load", resources)
	case p.compact <= 0:
		return errors.New("--compact: there are compactions, from time to time")
	case p.window <= 0 || p.warm < 0:
		return errors.New("--window must be positive, and --warm must not be negative")
	}
	return nil
}

func requestsMode(flags *flag.FlagSet) func(context.Context, *setup) error {
	var p plan
	p.take(flags, time.Minute)
	sizes := flags.String("nodes", "1000,5000", "numbers of nodes")
	flags.DurationVar(&p.searchWindow, "search-window", 20*time.Second, "load that is counted, in the search")
	flags.IntVar(&p.searchFrom, "search-from", 5000, "nodes of the first trial; 0: no search")
	flags.IntVar(&p.searchLimit, "search-limit", 80_000, "nodes of the last trial")
	flags.DurationVar(&p.searchFor, "search-for", 25*time.Minute, "no trial begins after that")
	flags.DurationVar(&p.target, "target", 500*time.Millisecond, "p99 of lease updates that passes")
	return func(ctx context.Context, s *setup) error {
		for text := range strings.SplitSeq(*sizes, ",") {
			nodes, err := strconv.Atoi(text)
			if err != nil || nodes < 1 {
				return fmt.Errorf("--nodes: %q is no number of nodes", text)
			}
			p.sizes = append(p.sizes, nodes)
		}
		if err := p.validate(); err != nil {
			return err
		}
		return p.measure(ctx, s)
	}
}

// outcome is what one server did with one load.
type outcome struct {
	Server string             `json:"server"`
	Nodes  int                `json:"nodes"`
	Round  int                `json:"round"`
	Verbs  map[string]summary `json:"verbs"`
	Watch  summary            `json:"watch_delay"`
	// Processor time of all members in the counted time, and of this program.
	CPU       float64 `json:"cpu_seconds"`
	DriverCPU float64 `json:"driver_cpu_seconds"`
	// CPU, by the name of the thread.
	Threads map[string]float64 `json:"thread_cpu_seconds"`
	// Of the largest member, at the end.
	Resident  float64 `json:"resident_mib"`
	Anonymous float64 `json:"anonymous_mib"`
	Requests  int     `json:"requests"`
	Failed    int     `json:"failed"`
	Conflicts int64   `json:"conflicts"`
	Lateness  float64 `json:"driver_lateness_ms"`
	Filling   float64 `json:"filling_seconds"`
	// What went wrong with watches.
	WatchFault string         `json:"watch_fault,omitempty"`
	Errors     map[string]int `json:"errors,omitempty"`
}

func (o *outcome) passed(target time.Duration) bool {
	lease := o.Verbs[leaseUpdate.String()]
	return lease.Count > 0 && lease.P99 < milliseconds(target)
}

func (p *plan) measure(ctx context.Context, s *setup) error {
	fmt.Printf("Requests of kube-apiserver, open loop: %s; %v after %v\n", s.describe(), p.window, p.warm)
	var all []*outcome
	for _, nodes := range p.sizes {
		for round := range s.rounds {
			for _, of := range s.turns(round) {
				o, err := p.probe(ctx, s, of, nodes, p.window)
				if err != nil {
					return err
				}
				o.Round = round
				if err := s.results.write("requests", o); err != nil {
					return err
				}
				all = append(all, o)
			}
		}
	}
	printOutcomes(all, p.sizes)
	if p.searchFrom == 0 {
		return nil
	}
	return p.search(ctx, s)
}

// search finds the most nodes for each server, in turns.
func (p *plan) search(ctx context.Context, s *setup) error {
	began := time.Now()
	searches := map[string]*search{}
	for _, of := range s.servers {
		searches[of.name] = &search{first: p.searchFrom, limit: p.searchLimit}
	}
	complete := true
	for round, more := 0, true; more; round++ {
		more = false
		for _, of := range s.turns(round) {
			nodes, open := searches[of.name].next()
			if !open {
				continue
			}
			if time.Since(began) > p.searchFor {
				complete = false
				continue
			}
			more = true
			o, err := p.probe(ctx, s, of, nodes, p.searchWindow)
			if err != nil {
				return err
			}
			o.Round = round
			if err := s.results.write("search", o); err != nil {
				return err
			}
			searches[of.name].tried(nodes, o.passed(p.target))
		}
	}
	printSearch(s.servers, searches, p, complete)
	return nil
}

// probe gives a new cluster of a server the load of so many nodes.
func (p *plan) probe(
	ctx context.Context, s *setup, of server, nodes int, window time.Duration,
) (*outcome, error) {
	load := p.mix(nodes, p.warm+window)
	t, err := prepareTrial(ctx, s, of, load)
	if err != nil {
		return nil, err
	}
	defer t.close()
	return t.run(ctx, p.openLoop(p.warm), load.requests, p.warm+window)
}

// mix returns kube-apiserver's requests for a cluster with that many nodes.
func (p *plan) mix(nodes int, duration time.Duration) workload {
	pods := min(nodes*p.podsPerNode, p.maxPods)
	return workload{
		stored: size{leases: nodes, nodes: nodes, pods: pods, nodeBytes: p.nodeBytes, resources: p.resources},
		requests: schedule(demand{
			nodes: nodes, duration: duration, resources: p.resources, compact: p.compact,
			pods: pods, seed: p.seed,
		}),
	}
}

// openLoop returns a loop that does not count the requests that are due during warm.
func (p *plan) openLoop(warm time.Duration) openLoop {
	return openLoop{inFlight: p.inFlight, timeout: p.timeout, counted: warm}
}

func (o *outcome) count(r *record, watches *watches, w *world) {
	for v := range r.verbs {
		of := r.verbs[v].summary()
		if of.Count == 0 {
			continue
		}
		o.Verbs[verb(v).String()] = of
		o.Requests += of.Count
		o.Failed += of.Failed
	}
	o.Watch = watches.delays.summary()
	o.Conflicts = w.conflicts.Load()
	o.Errors = r.errors
	o.Lateness = milliseconds(r.lateness)
}

func (o *outcome) use(before, after []members.Usage, own time.Duration) {
	for at := range after {
		o.CPU += (after[at].CPU - before[at].CPU).Seconds()
		for name, cpu := range after[at].ThreadCPUSince(before[at]) {
			o.Threads[name] += cpu.Seconds()
		}
		o.Resident = max(o.Resident, mebibytes(after[at].Resident))
		o.Anonymous = max(o.Anonymous, mebibytes(after[at].Anonymous))
	}
	o.DriverCPU = own.Seconds()
}

func mebibytes(bytes int64) float64 { return float64(bytes) / (1 << 20) }
