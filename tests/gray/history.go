package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"orrery.invalid/tests/members"
)

// history is what the workload has observed. All times have the same origin.
type history struct {
	// Requests are sent from start to end.
	start, end time.Duration
	// requests are in the order of their ends.
	requests []request
	// watches has each watch's events in the order of their revisions.
	watches          [][]event
	cancelledWatches int
}

type request struct {
	kind       string
	start, end time.Duration
	// revision is zero except for an acknowledged put.
	revision      int64
	wasRedirected bool
	err           error
}

type event struct {
	revision int64
	received time.Duration
}

// result has the figures of one run. The benchmark's page defines them.
type result struct {
	requests, failed, redirected, failedAfterRedirect int
	writeGap, p99, watchLag                           time.Duration
	cancelledWatches, lostLeases                      int
	newTerms                                          uint64
	// clientDelay is the longest delay in sending a request. It shows whether the machine was busy.
	clientDelay time.Duration
	// failures has the start times of the failed requests for each error.
	failures map[string][]time.Duration
}

// summarize treats an event that is still missing as received now.
func (h *history) summarize(now time.Duration) result {
	r := result{requests: len(h.requests), cancelledWatches: h.cancelledWatches, failures: map[string][]time.Duration{}}
	var latencies []time.Duration
	lastWrite := h.start
	for _, q := range h.requests {
		latencies = append(latencies, q.end-q.start)
		if q.wasRedirected {
			r.redirected++
		}
		if q.err != nil {
			r.failed++
			if q.wasRedirected {
				r.failedAfterRedirect++
			}
			cause := fmt.Sprint(q.kind, ": ", q.err)
			r.failures[cause] = append(r.failures[cause], q.start-h.start)
		}
		if q.revision == 0 {
			continue
		}
		acknowledged := min(q.end, h.end)
		r.writeGap, lastWrite = max(r.writeGap, acknowledged-lastWrite), acknowledged
		for _, events := range h.watches {
			received := now
			if at, found := slices.BinarySearchFunc(events, q.revision, compareRevision); found {
				received = events[at].received
			}
			r.watchLag = max(r.watchLag, received-q.end)
		}
	}
	r.writeGap, r.p99 = max(r.writeGap, h.end-lastWrite), members.P99(latencies)
	return r
}

func compareRevision(e event, revision int64) int { return cmp.Compare(e.revision, revision) }

func (r result) failedPercent() float64 { return 100 * float64(r.failed) / float64(r.requests) }

func seconds(d time.Duration) string { return fmt.Sprintf("%.2f", d.Seconds()) }

// cells are the figures in the order of the page's columns.
func (r result) cells() []string {
	return []string{
		fmt.Sprintf("%.1f", r.failedPercent()), seconds(r.writeGap), seconds(r.p99), seconds(r.watchLag),
		fmt.Sprint(r.lostLeases), fmt.Sprint(r.newTerms),
	}
}

// details has what the page omits.
func (r result) details() string {
	return fmt.Sprintf("%d requests, %d redirected, %d failed (%d after a redirect); %d watches cancelled; requests were sent up to %v late",
		r.requests, r.redirected, r.failed, r.failedAfterRedirect, r.cancelledWatches, r.clientDelay.Round(time.Millisecond)) + r.failureLines()
}

func (r result) failureLines() (text string) {
	for _, cause := range slices.Sorted(maps.Keys(r.failures)) {
		starts := r.failures[cause]
		text += fmt.Sprintf("\n  %d sent from %.2f to %.2f s: %s", len(starts), slices.Min(starts).Seconds(), slices.Max(starts).Seconds(), cause)
	}
	return text
}
