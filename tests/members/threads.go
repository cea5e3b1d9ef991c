package members

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

type thread struct {
	// Without the number that distinguishes the threads of a pool.
	name string
	cpu  time.Duration
}

// readThreads reads the directory /proc/PID/task.
func readThreads(dir string) (map[string]thread, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	threads := map[string]thread{}
	for _, entry := range entries {
		one, err := readThread(filepath.Join(dir, entry.Name()))
		switch {
		case errors.Is(err, os.ErrNotExist), errors.Is(err, syscall.ESRCH):
			// The thread has just ended.
		case err != nil:
			return nil, err
		default:
			threads[entry.Name()] = one
		}
	}
	return threads, nil
}

func readThread(dir string) (thread, error) {
	name, err := os.ReadFile(filepath.Join(dir, "comm"))
	if err != nil {
		return thread{}, err
	}
	times, err := os.ReadFile(filepath.Join(dir, "schedstat"))
	if err != nil {
		return thread{}, err
	}
	one := thread{name: strings.TrimRight(string(name), "-0123456789\n")}
	if _, err := fmt.Sscan(string(times), &one.cpu); err != nil {
		return thread{}, fmt.Errorf("%s/schedstat: %w", dir, err)
	}
	return one, nil
}

// ThreadCPUSince returns the CPU time since an earlier usage of the same process, by the name of the thread.
// Threads that have ended are missing.
func (u Usage) ThreadCPUSince(earlier Usage) map[string]time.Duration {
	byName := map[string]time.Duration{}
	for id, one := range u.threads {
		byName[one.name] += one.cpu - earlier.threads[id].cpu
	}
	return byName
}
