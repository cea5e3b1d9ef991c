package main

// Whether a member's use of resources levels off.

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"orrery.invalid/tests/members"
)

const (
	sampleInterval = 10 * time.Second
	// In a shorter run, caches and the Raft log are still filling during the second quarter.
	shortestJudgedRun = time.Hour
	// The last quarter's median may be this many times the second quarter's.
	allowedGrowth = 1.15
)

var resourceNames = [...]string{"resident memory, MiB", "threads", "file descriptors", "data directory, MiB"}

// resources is one sample, in the order of resourceNames.
type resources [len(resourceNames)]float64

// sample measures a process until ctx ends.
func (s *soak) sample(ctx context.Context, process *members.Process, dataDir string) {
	for ; ctx.Err() == nil; pause(ctx, sampleInterval) {
		usage, err := process.Usage()
		descriptors, unlisted := os.ReadDir(fmt.Sprintf("/proc/%d/fd", process.Command.Process.Pid))
		allocated, unmeasured := allocatedBytes(dataDir)
		if err = errors.Join(err, unlisted, unmeasured); err != nil {
			s.violated("measuring %s: %v", s.members.Name(longLived), err)
			return
		}
		one := resources{float64(usage.Resident >> 20), float64(usage.Threads()), float64(len(descriptors)), float64(allocated >> 20)}
		s.samples = append(s.samples, one)
		if len(s.samples)%6 == 1 {
			s.say("%q: %v", resourceNames, one)
		}
	}
}

// allocatedBytes is the disk space of a directory's files, except the reserve, which would hide their growth.
func allocatedBytes(dir string) (total int64, err error) {
	err = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		var status syscall.Stat_t
		if err == nil && filepath.Base(path) != "reserve" {
			err = syscall.Lstat(path, &status)
		}
		if errors.Is(err, fs.ErrNotExist) && path != dir {
			return nil
		}
		total += status.Blocks * 512
		return err
	})
	return total, err
}

// trend is one resource over a run.
type trend struct {
	// The median of each quarter of the run.
	quarters [4]float64
	peak     float64
}

func trendOf(samples []resources, resource int) (t trend) {
	var values [4][]float64
	for at, one := range samples {
		quarter := 4 * at / len(samples)
		values[quarter] = append(values[quarter], one[resource])
		t.peak = max(t.peak, one[resource])
	}
	for quarter := range values {
		t.quarters[quarter] = members.Median(values[quarter])
	}
	return t
}

func (t trend) levelsOff() bool { return t.quarters[3] <= allowedGrowth*t.quarters[1] }
