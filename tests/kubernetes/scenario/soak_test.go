package main

import (
	"math"
	"os"
	"path/filepath"
	"testing"
)

func TestOnlyBoundedUseLevelsOff(t *testing.T) {
	for _, c := range []struct {
		name     string
		atMinute func(float64) float64
		want     bool
	}{
		{"constant", func(float64) float64 { return 100 }, true},
		{"a cache that fills in the first quarter", func(m float64) float64 { return min(10*m, 200) }, true},
		{"a log that is truncated", func(m float64) float64 { return 100 + 10*math.Mod(m, 7) }, true},
		{"a leak", func(m float64) float64 { return 100 + m/2 }, false},
		{"a leak that begins late", func(m float64) float64 { return 100 + max(0, m-80) }, false},
	} {
		var samples []resources
		for minute := range 120 {
			samples = append(samples, resources{c.atMinute(float64(minute))})
		}
		if trend := trendOf(samples, 0); trend.levelsOff() != c.want {
			t.Errorf("%s: levelsOff() of %v is not %t", c.name, trend.quarters, c.want)
		}
	}
}

func TestScheduleHasEveryFaultAndSparesOneProcess(t *testing.T) {
	for seed := range uint64(50) {
		schedule := newFaultSchedule(seed)
		seen := map[string]bool{}
		for turn := range 59 {
			leader := turn / 5 % memberCount
			fault, member := schedule.next(leader)
			seen[fault.String()] = true
			if fault.atLeader != (member == leader) || fault.endsProcess && member == longLived {
				t.Fatalf("seed %d: %q at member %d under leader %d", seed, fault, member, leader)
			}
		}
		for _, kind := range faultKinds {
			if !seen["leader: "+kind.name] || seen["follower: "+kind.name] == kind.leaderOnly {
				t.Errorf("seed %d: %q is missing from %v, or has the wrong role", seed, kind.name, seen)
			}
		}
	}
}

func TestAllocatedBytesExcludesTheReserve(t *testing.T) {
	dir := t.TempDir()
	for name, size := range map[string]int{"reserve": 8 << 20, "log": 1 << 20} {
		if err := os.WriteFile(filepath.Join(dir, name), make([]byte, size), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if total, err := allocatedBytes(dir); err != nil || total>>20 != 1 {
		t.Errorf("%d bytes, %v; want 1 MiB", total, err)
	}
	if _, err := allocatedBytes(filepath.Join(dir, "missing")); err == nil {
		t.Error("a missing directory counts as empty")
	}
}
