// Package recovery tests the recovery tools together, with real processes and seeded faults.
//
// A run has an etcd, and three members that are its standby, with authentication, leases, budgets, a backup,
// auditing, encryption, joining, and in half of the runs a witness. One client writes, so the model knows every state. Each command
// must give exactly the state that was asked for, or change nothing and fail with a cause. A seed fixes the
// choice of steps, not the timing of the processes.
package recovery

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

const stepsPerRun = 14

// step is something that a client, a fault or the operator does.
type step struct {
	name   string
	weight int
	// stages in which it is possible; all if there are none.
	stages []stage
	run    func(*world)
}

var steps = []step{
	{"write", 8, nil, (*world).writeSome},
	{"change-users", 4, nil, (*world).changeUsers},
	{"compact", 2, nil, (*world).compact},

	{"kill", 2, nil, (*world).killMember},
	{"partition", 1, nil, (*world).partition},
	{"lose-disk", 1, nil, (*world).loseDisk},
	{"step-clock", 4, nil, (*world).stepClock},
	{"corrupt-member", 1, []stage{moved, alone}, (*world).corruptMember},
	{"target-outage", 2, nil, (*world).targetOutage},
	{"target-emptied", 1, nil, (*world).emptyTarget},
	{"twin", 1, nil, (*world).runTwin},

	{"source-compacts", 1, []stage{following}, (*world).compactPastStandby},
	{"source-loses-writes", 2, []stage{following}, (*world).loseSourceWrites},
	{"source-restored", 1, []stage{moved}, (*world).restoreOldSource},
	{"source-replaced", 1, []stage{moved}, (*world).replaceSource},
	{"forgotten-writer", 1, []stage{moved}, (*world).forgottenWriter},
	{"forgotten-renewal", 1, []stage{following}, (*world).forgottenRenewal},
	{"delayed-request", 1, []stage{moved}, (*world).delayRequest},

	{"rotate-keys", 3, nil, (*world).rotateKeys},
	{"retire-key", 2, nil, (*world).retireKey},
	{"rotate-backup-key", 1, nil, (*world).rotateBackupKey},
	{"lose-key-list", 1, nil, (*world).loseKeyList},
	{"rotate-audit", 2, nil, (*world).rotateAudit},
	{"convert-member", 1, nil, (*world).convertMember},
	{"restore", 5, nil, (*world).restoreAny},
	{"restore-by-flag", 2, nil, (*world).restoreByFlag},
	{"drill", 1, nil, (*world).drill},
	{"undo", 4, nil, (*world).undoAny},
	{"diff", 3, nil, (*world).diffAny},
	{"cutover", 14, []stage{following}, (*world).cutOver},
	{"rollback", 3, []stage{moved}, (*world).rollBack},
}

// finding is how a run panics when the product breaks a promise. Any other panic is a run that could not go on.
type finding string

func violated(format string, values ...any) { panic(finding(fmt.Sprintf(format, values...))) }

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func number(variable string, otherwise int) int {
	if text := os.Getenv(variable); text != "" {
		return must(strconv.Atoi(text))
	}
	return otherwise
}

// outcomes counts steps and the results of commands, over all runs.
var outcomes = struct {
	sync.Mutex
	counts map[string]int
}{counts: map[string]int{}}

func count(what string) {
	outcomes.Lock()
	defer outcomes.Unlock()
	outcomes.counts[what]++
}

// choose picks a step by its weight; a favoured one has ten times its own.
func (w *world) choose(favoured string) step {
	var lots []step
	for _, s := range steps {
		if s.name == favoured {
			s.weight *= 10
		}
		if s.stages == nil || slices.Contains(s.stages, w.stage) {
			lots = append(lots, slices.Repeat([]step{s}, s.weight)...)
		}
	}
	return pick(w, lots...)
}

// run returns what a run has panicked with, or nil, and what it had done by then.
func run(seed int, failpoints, favoured string) (failure any, trace string) {
	w := newWorld(seed, failpoints)
	defer func() {
		failure = recover()
		w.close(failure != nil && failpoints == "")
		trace = strings.Join(w.trace, "\n")
	}()
	w.start()
	for range stepsPerRun {
		next := w.choose(favoured)
		w.note("== %s", next.name)
		count(next.name)
		next.run(w)
	}
	w.note("== without faults")
	w.finish()
	return nil, ""
}

func requireBinaries(t *testing.T) {
	for _, variable := range []string{"ORRERY_BIN", "ETCD", "CLOCK_SHIM"} {
		if os.Getenv(variable) == "" {
			t.Skipf("%s is not set; run `make recovery`", variable)
		}
	}
}

func TestEachCommandIsExactOrRefused(t *testing.T) {
	requireBinaries(t)
	t.Cleanup(func() { fmt.Println("steps and outcomes:", outcomes.counts) })
	first := number("SEED", 1)
	for seed := first; seed < first+number("SEEDS", 1); seed++ {
		t.Run(strconv.Itoa(seed), func(t *testing.T) {
			t.Parallel()
			if failure, trace := run(seed, "", os.Getenv("FAVOUR")); failure != nil {
				t.Fatalf("\n%s\nseed %d: %v\nagain: make recovery SEED=%d SEEDS=1", trace, seed, failure, seed)
			}
		})
	}
}

func TestBrokenBuildsAreFound(t *testing.T) {
	requireBinaries(t)
	for _, broken := range []struct{ failpoint, favoured, found string }{
		{"history-ignored", "twin", "=twin"},
		{"clock-trusted", "step-clock", "by time"},
		{"source-unproved", "source-loses-writes", "the standby has lost its copy"},
		{"backup-unchecked", "target-emptied", "backup status succeeds"},
		{"audit-line-dropped", "write", "the audit log"},
		{"foreign-writes-ignored", "forgotten-writer", "forgotten client"},
	} {
		t.Run(broken.failpoint, func(t *testing.T) {
			t.Parallel()
			for seed := 1; seed <= 20; seed++ {
				failure, _ := run(seed, broken.failpoint+"=return", broken.favoured)
				if found, ok := failure.(finding); ok && strings.Contains(string(found), broken.found) {
					fmt.Printf("%s: found by seed %d: %s\n", broken.failpoint, seed, found)
					return
				}
			}
			t.Fatal("no seed finds it")
		})
	}
}
