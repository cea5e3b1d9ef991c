package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// runOperation runs a mode at a small scale, and checks that the load continued during its task.
func runOperation(t *testing.T, mode string, more ...string) {
	if os.Getenv("ORRERY_BIN") == "" {
		t.Skip("ORRERY_BIN must name a server")
	}
	// The lock of benchmarks is in this directory, and nothing is timed here.
	t.Setenv("TMPDIR", t.TempDir())
	file := filepath.Join(t.TempDir(), "results")
	arguments := strings.Fields(mode + " -nodes 100 -store-mib 16 -resources 5 -warm 200ms -window 5m -timeout 1m")
	if err := run(t.Context(), append(append(arguments, more...), "-results", file)); err != nil {
		t.Fatal(err)
	}
	line, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var result map[string]outcome
	if err := json.Unmarshal(line, &result); err != nil {
		t.Fatal(err)
	}
	if result[mode].Requests == 0 {
		t.Errorf("no request ran beside the task: %s", line)
	}
}

func TestMemberIsReplacedUnderLoad(t *testing.T) { runOperation(t, "replace-member") }

func TestLimitedMemberCompactsUnderLoad(t *testing.T) {
	group, err := members.NewCgroup(1 << 30)
	if err != nil {
		t.Skip(err)
	}
	group.Remove()
	runOperation(t, "large-store", "-memory-mib", "512")

	err = run(t.Context(), strings.Fields("large-store -nodes 100 -store-mib 16 -resources 5 -memory-mib 2"))
	if err == nil || !strings.Contains(err.Error(), "killed for lack of memory") {
		t.Errorf("a member in 2 MiB: %v", err)
	}
}
