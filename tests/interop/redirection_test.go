package interop

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// Redirection relies on a retry rule that the Go client does not document. The scenarios are in
// tests/clients/go/redirected; REDIRECTED_CLIENT names a build of them with an earlier release of the client.
func TestRedirection(t *testing.T) {
	t.Parallel()
	client := os.Getenv("REDIRECTED_CLIENT")
	if client == "" {
		client = filepath.Join(t.TempDir(), "redirected")
		run(t, "go", "build", "-ldflags=-s -w", "-o", client, "../clients/go/redirected")
	}
	// Gives watches that require a leader more time to move before they are cancelled.
	const patient = "--election-timeout=3000"
	for scenario, flags := range map[string][]string{
		"follower-isolated":    {patient},
		"shared-deadline":      nil,
		"leader-isolated":      nil,
		"authenticated":        {"--bcrypt-cost=4"},
		"single-election":      nil,
		"single-isolated":      nil,
		"single-authenticated": {"--bcrypt-cost=4"},
		"compacted":            nil,
		"compacted-with-login": {"--bcrypt-cost=4"},
		"disabled":             {"--client-redirection=false"},
	} {
		t.Run(scenario, func(t *testing.T) {
			t.Parallel()
			c := prepareCluster(t, orrery(t), "http", 3)
			c.runRedirected(c.startBehindRelays(flags), client, scenario)
		})
	}
}

// startBehindRelays starts the members on a network that can isolate them.
func (c *cluster) startBehindRelays(flags []string) *members.Network {
	var processes []*members.Process
	started := make(chan struct{})
	network := members.NewNetwork(func() []*members.Process { <-started; return processes })
	c.t.Cleanup(network.Close)
	check(c.t, network.Attach(c.Cluster))
	for _, m := range c.Members {
		m.Arguments = append(m.Arguments, flags...)
		check(c.t, m.Start())
		processes = append(processes, m.Process)
	}
	close(started)
	for _, m := range c.Members {
		check(c.t, m.Ready())
	}
	return network
}

// runRedirected runs a scenario, and changes the network as it asks.
func (c *cluster) runRedirected(network *members.Network, client, scenario string) {
	leader := c.leader()
	member := func(role int) int { return (leader + role) % len(c.Members) }
	command := exec.CommandContext(deadline(c.t), client, scenario)
	for role := range c.Members {
		command.Args = append(command.Args, c.Members[member(role)].URL())
	}
	var log strings.Builder
	command.Stderr = &log
	replies, requests := must(command.StdinPipe()), bufio.NewScanner(must(command.StdoutPipe()))
	check(c.t, command.Start())
	actions := map[string]func(int){"isolate": network.CutOff, "heal": network.Heal}
	for requests.Scan() {
		var action string
		var role int
		must(fmt.Sscan(requests.Text(), &action, &role))
		actions[action](member(role))
		fmt.Fprintln(replies, "done")
	}
	if err := command.Wait(); err != nil {
		c.t.Fatalf("%v; m%d was the leader:\n%s", err, leader, log.String())
	}
}
