package main

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"orrery.invalid/tests/members"
)

// summary is what is told of many latencies.
type summary struct {
	Count  int     `json:"count"`
	Failed int     `json:"failed"`
	P50    float64 `json:"p50_ms"`
	P99    float64 `json:"p99_ms"`
	Max    float64 `json:"max_ms"`
}

// latencies are those of requests of one kind, from when each was due to its answer.
type latencies struct {
	guard    sync.Mutex
	answered []time.Duration
	failed   []time.Duration
}

func (l *latencies) answer(latency time.Duration) {
	l.guard.Lock()
	defer l.guard.Unlock()
	l.answered = append(l.answered, latency)
}

// fail notes a request without an answer, which is worse than any answer: it counts as the longest
// that one could have waited.
func (l *latencies) fail(atLeast time.Duration) {
	l.guard.Lock()
	defer l.guard.Unlock()
	l.failed = append(l.failed, atLeast)
}

func (l *latencies) summary() summary {
	l.guard.Lock()
	defer l.guard.Unlock()
	all := slices.Concat(l.answered, l.failed)
	slices.Sort(all)
	return summary{
		Count: len(all), Failed: len(l.failed),
		P50: milliseconds(members.Quantile(all, 0.50)),
		P99: milliseconds(members.Quantile(all, 0.99)),
		Max: milliseconds(members.Quantile(all, 1)),
	}
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// figure is a number for a table, with as many digits as it deserves.
func figure(value float64) string {
	switch size := math.Abs(value); {
	case size == 0:
		return "0"
	case size < 1:
		return fmt.Sprintf("%.2f", value)
	case size < 10:
		return fmt.Sprintf("%.1f", value)
	default:
		return fmt.Sprintf("%.0f", value)
	}
}
