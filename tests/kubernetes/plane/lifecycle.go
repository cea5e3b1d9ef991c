package plane

// What an init system or an operator does to one member's process.

import (
	"context"
	"os"
	"strings"

	"orrery.invalid/tests/members"
)

// Member is the member with this index. Its process changes with each restart.
func (m *Members) Member(i int) *members.Member { return m.list[i].Member }

// Network carries the members' peer traffic.
func (m *Members) Network() *members.Network { return m.network }

// Upgrade stops a member with SIGTERM, starts it with this binary, and waits until it serves.
func (m *Members) Upgrade(ctx context.Context, i int, binary string) error {
	m.list[i].Process.Stop()
	m.list[i].Path = binary
	return m.Restart(ctx, i)
}

// Wipe deletes the data directory of a member that does not run. From its next start on, it has --join.
func (m *Members) Wipe(i int) error {
	var urls []string
	for peer := range m.list {
		urls = append(urls, m.peerURL(peer))
	}
	m.list[i].Set("--join", strings.Join(urls, ","))
	return os.RemoveAll(m.list[i].Argument("--data-dir"))
}
