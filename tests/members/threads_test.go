package members

import (
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// usageOf reads a directory like /proc/PID/task, with the name and schedstat of each thread ID.
func usageOf(t *testing.T, tasks map[string][2]string) Usage {
	t.Helper()
	dir := t.TempDir()
	for id, contents := range tasks {
		if err := os.Mkdir(filepath.Join(dir, id), 0o755); err != nil {
			t.Fatal(err)
		}
		for at, file := range []string{"comm", "schedstat"} {
			if contents[at] == "" {
				continue
			}
			if err := os.WriteFile(filepath.Join(dir, id, file), []byte(contents[at]+"\n"), 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
	threads, err := readThreads(dir)
	if err != nil {
		t.Fatal(err)
	}
	return Usage{threads: threads}
}

func TestThreadCPUIsSummedByName(t *testing.T) {
	before := usageOf(t, map[string][2]string{
		"1": {"worker-0", "100 9 9"}, "2": {"apply", "50 9 9"}, "3": {"worker-1", "700 9 9"},
	})
	after := usageOf(t, map[string][2]string{
		"1": {"worker-0", "130 9 9"}, "2": {"apply", "55 9 9"}, "3": {"worker-1", ""}, "4": {"worker-12", "8 9 9"},
	})
	want := map[string]time.Duration{"worker": 38, "apply": 5}
	if got := after.ThreadCPUSince(before); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
