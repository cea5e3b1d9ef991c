package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"
)

// Time between two switches, in which the side that follows must keep up.
const between = 4 * time.Second

// The two switches. The first cutover has waited for an API server that might have been forgotten.
var switches = [][]string{{"cutover", "--quiet-for=1s"}, {"rollback"}}

// noticed is what clients have had of all switches.
type noticed struct {
	// Revisions a second.
	rate float64
	// The longest time without a write in the cutovers, and in the rollbacks.
	longest [2]time.Duration
	// With those that the API server has counted for itself.
	failed, relisted int64
	// Of hashes, leases and users afterwards.
	differences int64
}

// switchAgainAndAgain returns the longest time without a write in the cutovers, and in the rollbacks.
func switchAgainAndAgain(s *sides, t *traffic) (longest [2]time.Duration, err error) {
	for n := range 2 * s.switches {
		since := time.Now()
		report, err := s.tool.Report(switches[n%2]...)
		if err != nil {
			return longest, err
		}
		time.Sleep(between)
		gap, writes := t.longestGap(since)
		log.Printf("%s %d writes in %.1f s, none for %v",
			report.Steps[0], writes, time.Since(since).Seconds(), gap.Round(time.Millisecond))
		longest[n%2] = max(longest[n%2], gap)
	}
	return longest, nil
}

// switchAndCompare ends the traffic.
func switchAndCompare(ctx context.Context, s *sides, t *traffic) (noticed, error) {
	// What the API server has counted: failed requests to the store, and caches that were filled anew.
	counted := func() (failed, relisted int64, err error) {
		failed, err = t.metric(ctx, "etcd_request_errors_total")
		relisted, other := t.metric(ctx, "apiserver_watch_cache_initializations_total")
		return failed, relisted, errors.Join(err, other)
	}
	failedBefore, relistedBefore, err := counted()
	if err != nil || relistedBefore == 0 {
		return noticed{}, fmt.Errorf("the API server does not count its caches: %v", err)
	}
	begun := time.Now()
	before, err := s.tool.Report("show")
	if err != nil {
		return noticed{}, err
	}
	longest, err := switchAgainAndAgain(s, t)
	if err != nil {
		return noticed{}, err
	}
	report, unshown := s.tool.Report("show")
	rate := float64(report.Standby.Revision-before.Standby.Revision) / time.Since(begun).Seconds()
	failed, relisted, err := counted()
	if err = errors.Join(err, unshown, t.finish(ctx)); err != nil {
		return noticed{}, err
	}
	// The API server compacts what is five minutes old.
	differences, err := s.differences(ctx, max(1, report.Standby.Revision-int64(100*rate)))
	return noticed{
		rate: rate, longest: longest, differences: int64(differences),
		failed: t.failed.Load() + failed - failedBefore, relisted: t.relisted.Load() + relisted - relistedBefore,
	}, err
}

// pauses prints the rows of the longest times without a write.
func (s *sides) pauses(title string, longest [2]time.Duration) {
	for at, name := range []string{"cutovers", "rollbacks"} {
		row(fmt.Sprintf("%s longest write gap in %d %s", title, s.switches, name), longest[at], "<", 0.5, "s")
	}
}

func measureSwitches(ctx context.Context, s *sides) error {
	if err := s.preferEtcd(); err != nil {
		log.Print("etcd cannot be given a higher priority, and may fall behind: ", err)
	}
	return moving(ctx, s, func(t *traffic) error {
		found, err := switchAndCompare(ctx, s, t)
		if err != nil {
			return err
		}
		row(fmt.Sprintf("switch: writes/s with %d nodes, of %d offered", s.nodes, s.rate), int(found.rate), ">=", s.rate*95/100, "")
		s.pauses("switch:", found.longest)
		row("switch: failed requests", found.failed, "<=", 0, "")
		row("switch: informer and cache relists", found.relisted, "<=", 0, "")
		row("switch: watch events lost or duplicated", t.wrongEvents.Load(), "<=", 0, "")
		row("switch: mismatches in 100 hashes, leases and users", found.differences, "<=", 0, "")
		return nil
	})
}

// measureWhole spares nothing and prefers nobody, at a rate that two cores can then do.
func measureWhole(ctx context.Context, s *sides) error {
	s.rate /= 2
	return moving(ctx, s, func(t *traffic) error {
		found, err := switchAndCompare(ctx, s, t)
		if err != nil {
			return err
		}
		row(fmt.Sprintf("whole: writes/s, of %d offered", s.rate), int(found.rate), ">=", s.rate*95/100, "")
		s.pauses("whole:", found.longest)
		row("whole: failures, relists, wrong events, mismatches",
			found.failed+found.relisted+t.wrongEvents.Load()+found.differences, "<=", 0, "")
		return nil
	})
}
