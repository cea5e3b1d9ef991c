package main

import (
	"context"
	"testing"
	"time"
)

func TestSummaryCountsWhatNeverArrives(t *testing.T) {
	first, second := request{start: 11, end: 12, revision: 1}, request{start: 14, end: 17, revision: 2}
	failed := request{start: 14, end: 19, err: context.DeadlineExceeded}
	late := request{start: 19, end: 23, revision: 2}
	for name, c := range map[string]struct {
		requests      []request
		events        []event
		failed        int
		gap, p99, lag time.Duration
	}{
		"all arrive":             {[]request{first, second}, []event{{1, 11}, {2, 18}}, 0, 5, 3, 1},
		"the watch stalls":       {[]request{first, second}, []event{{1, 12}}, 0, 5, 3, 8},
		"the watch skips a put":  {[]request{first, second}, []event{{2, 17}}, 0, 5, 3, 13},
		"writes do not resume":   {[]request{first, failed}, []event{{1, 12}}, 1, 8, 5, 0},
		"no write succeeds":      {[]request{failed}, nil, 1, 10, 5, 0},
		"a put outlasts the run": {[]request{first, late}, []event{{1, 12}, {2, 23}}, 0, 8, 4, 0},
	} {
		h := history{start: 10, end: 20, requests: c.requests, watches: [][]event{c.events}}
		if r := h.summarize(25); r.failed != c.failed || r.writeGap != c.gap || r.p99 != c.p99 || r.watchLag != c.lag {
			t.Errorf("%s: got %+v", name, r)
		}
	}
}
