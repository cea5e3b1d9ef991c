// Package helm tests the Helm chart with a real kubelet. run.sh provides the node.
package helm

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// patience bounds every wait. A kubelet takes up to 90 s to update a mounted ConfigMap.
const patience = 4 * time.Minute

func TestMain(m *testing.M) {
	if os.Getenv("NODE_IP") == "" {
		fmt.Println("SKIPPED Helm chart: run `make helm-test`")
		return
	}
	if err := serveDNS(); err != nil {
		log.Fatal(err)
	}
	os.Exit(m.Run())
}

// try runs a command with the given standard input, and returns its standard output.
func try(input string, command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience+time.Minute)
	defer cancel()
	var stderr bytes.Buffer
	process := exec.CommandContext(ctx, command[0], command[1:]...)
	process.Stdin, process.Stderr = strings.NewReader(input), &stderr
	output, err := process.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", strings.Join(command, " "), err, output, &stderr)
	}
	return string(output), err
}

// run is like try, but fails the test on an error.
func run(t *testing.T, input string, command ...string) string {
	t.Helper()
	output, err := try(input, command...)
	if err != nil {
		t.Fatal(err)
	}
	return output
}

// eventually retries a check until it succeeds.
func eventually(t *testing.T, check func() error) {
	t.Helper()
	deadline := time.Now().Add(patience)
	for err := check(); err != nil; err = check() {
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
		time.Sleep(500 * time.Millisecond)
	}
}
