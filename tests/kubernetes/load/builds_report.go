package main

import (
	"fmt"
	"maps"
	"slices"

	"orrery.invalid/tests/output"
	"orrery.invalid/tests/paired"
)

// Threads with a smaller share of the CPU time get no row.
const minThreadShare = 0.01

// comparePairs returns the means of both builds, and the mean of the pairs' ratios with its standard error.
func comparePairs(all []pair) *output.Table {
	t := &output.Table{}
	t.Row("", oursName, baselineName, "ratio", "standard error")
	add := func(name string, quantity func(*outcome) float64) {
		if cells := compareQuantity(all, quantity); cells != nil {
			t.Row(append([]string{name}, cells...)...)
		}
	}
	add("CPU seconds, all members", func(o *outcome) float64 { return o.CPU })
	for _, name := range busyThreads(all) {
		add("CPU seconds, thread "+name, func(o *outcome) float64 { return o.Threads[name] })
	}
	add("lease update p50, ms", func(o *outcome) float64 { return o.Verbs[leaseUpdate.String()].P50 })
	add("lease update p99, ms", func(o *outcome) float64 { return o.Verbs[leaseUpdate.String()].P99 })
	add("watch delay p50, ms", func(o *outcome) float64 { return o.Watch.P50 })
	add("watch delay p99, ms", func(o *outcome) float64 { return o.Watch.P99 })
	add("RSS of the largest member, MiB", func(o *outcome) float64 { return o.Resident })
	add("anonymous RSS, MiB", func(o *outcome) float64 { return o.Anonymous })
	return t
}

// compareQuantity returns the cells of one row, or nil if neither build has the quantity.
func compareQuantity(all []pair, quantity func(*outcome) float64) []string {
	var ours, theirs, ratios []float64
	for _, both := range all {
		a, b := quantity(both[0]), quantity(both[1])
		ours, theirs, ratios = append(ours, a), append(theirs, b), append(ratios, a/b)
	}
	ourMean, _ := paired.Estimate(ours)
	theirMean, _ := paired.Estimate(theirs)
	if ourMean == 0 && theirMean == 0 {
		return nil
	}
	cells := []string{figure(ourMean), figure(theirMean)}
	if slices.Contains(theirs, 0) {
		return append(cells, "-", "-")
	}
	ratio, standardError := paired.Estimate(ratios)
	return append(cells, fmt.Sprintf("%.3f", ratio), fmt.Sprintf("%.3f", standardError))
}

// busyThreads returns the sorted names of the threads that reach minThreadShare in any outcome.
func busyThreads(all []pair) []string {
	names := map[string]bool{}
	for _, both := range all {
		for _, o := range both {
			for name, cpu := range o.Threads {
				if cpu >= minThreadShare*o.CPU {
					names[name] = true
				}
			}
		}
	}
	return slices.Sorted(maps.Keys(names))
}
