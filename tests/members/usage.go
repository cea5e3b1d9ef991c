package members

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// Ticks per second in /proc/PID/stat; Linux shows user space this number on every machine.
const clockTicksPerSecond = 100

// Usage is what a process has used so far, and what it holds.
type Usage struct {
	CPU time.Duration
	// Resident, and of that what no file backs, both in bytes.
	Resident, Anonymous int64
	// The largest resident size since the process started, in bytes.
	PeakResident int64
	// The threads that run, by their ID.
	threads map[string]thread
}

// Usage of a process that runs.
func (p *Process) Usage() (Usage, error) {
	pid := p.Command.Process.Pid
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return Usage{}, err
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return Usage{}, err
	}
	used, err := readUsage(string(stat), string(status))
	if err != nil {
		return Usage{}, err
	}
	used.threads, err = readThreads(fmt.Sprintf("/proc/%d/task", pid))
	return used, err
}

// Threads is the number of the process's threads.
func (u Usage) Threads() int { return len(u.threads) }

// readUsage reads the files stat and status of /proc/PID.
func readUsage(stat, status string) (Usage, error) {
	// The second field is the name in parentheses and may hold spaces; utime is field 14.
	fields := strings.Fields(stat[strings.LastIndex(stat, ")")+1:])
	if len(fields) < 13 {
		return Usage{}, fmt.Errorf("unexpected /proc/PID/stat: %q", stat)
	}
	var ticks int64
	for _, field := range fields[11:13] {
		one, err := strconv.ParseInt(field, 10, 64)
		if err != nil {
			return Usage{}, err
		}
		ticks += one
	}
	used := Usage{CPU: time.Duration(ticks) * time.Second / clockTicksPerSecond}
	sizes := map[string]*int64{"VmRSS:": &used.Resident, "RssAnon:": &used.Anonymous, "VmHWM:": &used.PeakResident}
	for name, to := range sizes {
		_, rest, found := strings.Cut(status, "\n"+name)
		fields := strings.Fields(rest)
		if !found || len(fields) == 0 {
			return Usage{}, fmt.Errorf("/proc/PID/status has no %s", name)
		}
		kib, err := strconv.ParseInt(fields[0], 10, 64)
		if err != nil {
			return Usage{}, err
		}
		*to = kib * 1024
	}
	return used, nil
}
