package main

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"orrery.invalid/tests/output"
)

// report prints the soak test's results as Markdown.
func (s *soak) report(to io.Writer) {
	failedAttempts, _ := s.errors.take()
	failedProbes, probeErrors := s.probeErrors.take()
	probes := s.probes.count(0)
	s.row("probes that succeeded", fmt.Sprintf("%d of %d (%.3f %%)", probes, probes+failedProbes,
		100*float64(probes)/float64(max(1, probes+failedProbes))))
	s.row("acknowledged writes of the writers", fmt.Sprint(s.ledger.count(0)))
	s.row("pods replaced", fmt.Sprint(s.deletedPods))
	s.row("failed requests of the writers and the churn, all retried", fmt.Sprint(failedAttempts))
	s.costs()

	fmt.Fprintf(to, "%v with %d nodes and %d pods; a fault of %v every %v; seed %d.\n\n%s\n",
		s.plan.length, s.size.nodes, s.size.pods, s.plan.hold, s.plan.interval, s.plan.seed, s.table)
	resourceTable(s.samples).Print(to)
	fmt.Fprintln(to)
	faultTable(s.outcomes).Print(to)
	if failedProbes > 0 {
		fmt.Fprint(to, "\nErrors of the probes:\n\n")
	}
	for _, line := range probeErrors {
		fmt.Fprintf(to, "- `%s`\n", line)
	}
}

func resourceTable(samples []resources) *output.Table {
	t := &output.Table{}
	t.Row("member without restarts", "median: 1st quarter", "2nd", "3rd", "4th", "peak")
	for resource, name := range resourceNames {
		trend := trendOf(samples, resource)
		cells := []string{name}
		for _, value := range append(trend.quarters[:], trend.peak) {
			cells = append(cells, fmt.Sprintf("%.0f", value))
		}
		t.Row(cells...)
	}
	return t
}

func faultTable(outcomes []faultOutcome) *output.Table {
	byName := map[string][]faultOutcome{}
	for _, one := range outcomes {
		byName[one.name] = append(byName[one.name], one)
	}
	t := &output.Table{}
	t.Row("fault", "times", "probes", "failed", "longest write gap", "longest time until healthy", "controller restarts")
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		var probes, failed, restarts int
		var gap, recovery time.Duration
		for _, one := range byName[name] {
			probes += one.succeeded + one.failed
			failed += one.failed
			restarts += one.restarts
			gap = max(gap, one.longestGap)
			recovery = max(recovery, one.recovery)
		}
		t.Row(name, fmt.Sprint(len(byName[name])), fmt.Sprint(probes), fmt.Sprint(failed), seconds(gap), seconds(recovery),
			fmt.Sprint(restarts))
	}
	return t
}
