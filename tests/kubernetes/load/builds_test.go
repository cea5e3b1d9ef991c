package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestWorkloadsByName(t *testing.T) {
	p := plan{window: leasePeriod, podsPerNode: 30, maxPods: 1000, resources: resources, compact: time.Second}
	for _, one := range []struct {
		name          string
		updates, pods int
		hasOthers     bool
	}{{"idle", 0, 0, false}, {"leases-100", 1000, 0, false}, {"mix-200", 200, 1000, true}} {
		load, err := p.workload(one.name)
		updates := number(load.requests, leaseUpdate)
		if err != nil || updates != one.updates || load.stored.leases != one.updates ||
			load.stored.pods != one.pods || (len(load.requests) > updates) != one.hasOthers {
			t.Errorf("%+v: %d updates in %d requests to %+v, %v", one, updates, len(load.requests), load.stored, err)
		}
	}
	for _, name := range []string{"", "mix", "mix-0", "leases--5", "idle-1", "puts-10"} {
		if _, err := p.workload(name); err == nil {
			t.Errorf("%q is accepted", name)
		}
	}
}

func TestPairsAreComparedByTheMeanOfTheirRatios(t *testing.T) {
	used := func(cpu float64, thread string) *outcome {
		return &outcome{CPU: cpu, Threads: map[string]float64{thread: cpu / 2, "rare": cpu / 1000}}
	}
	got := comparePairs([]pair{{used(20, "new"), used(40, "old")}, {used(60, "new"), used(60, "old")}}).Rows[1:]
	want := [][]string{
		{"CPU seconds, all members", "40", "50", "0.750", "0.250"},
		{"CPU seconds, thread new", "20", "0", "-", "-"},
		{"CPU seconds, thread old", "0", "25", "0.000", "0.000"},
	}
	if !slices.EqualFunc(got, want, slices.Equal) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestOutcomeWithLostWorkIsIncomplete(t *testing.T) {
	for _, o := range []outcome{{Requests: 9, Failed: 1}, {Requests: 9, WatchFault: "a watch ended"}} {
		if o.incomplete() == nil {
			t.Errorf("%+v is complete", o)
		}
	}
}

func TestBothBuildsServeTheSameRequests(t *testing.T) {
	ours, etcd := os.Getenv("ORRERY_BIN"), os.Getenv("ETCD")
	if ours == "" || etcd == "" {
		t.Skip("ORRERY_BIN and ETCD must name two servers")
	}
	// The lock of benchmarks is in this directory, and nothing is timed here.
	t.Setenv("TMPDIR", t.TempDir())
	file := filepath.Join(t.TempDir(), "results")
	arguments := strings.Fields("builds -members 1 -pairs 2 -workloads mix-100 -resources 5 -warm 200ms -window 1s -timeout 1m")
	if err := run(t.Context(), append(arguments, "-baseline", etcd, "-results", file)); err != nil {
		t.Fatal(err)
	}
	lines, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var servers []string
	var updates []int
	for line := range strings.Lines(string(lines)) {
		var result struct{ Builds outcome }
		if err := json.Unmarshal([]byte(line), &result); err != nil {
			t.Fatal(err)
		}
		o := result.Builds
		servers, updates = append(servers, o.Server), append(updates, o.Verbs[leaseUpdate.String()].Count)
		if len(o.Threads) == 0 {
			t.Errorf("%s has no threads", o.Server)
		}
	}
	if want := []string{oursName, baselineName, baselineName, oursName}; !slices.Equal(servers, want) {
		t.Errorf("the order is %v, want %v", servers, want)
	}
	if slices.Min(updates) == 0 || slices.Min(updates) != slices.Max(updates) {
		t.Errorf("the clusters counted %v lease updates", updates)
	}
}
