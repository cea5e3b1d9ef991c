// Package members starts members on loopback, ours or an etcd's, for all Go programs here.
package members

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// ReadyLine is what a server logs when clients may come.
	ReadyLine = "ready to serve client requests"
	// Patience is the deadline of every wait. It is longer than any condition takes on a busy machine.
	Patience = 2 * time.Minute

	callTimeout = 2 * time.Second
	poll        = 10 * time.Millisecond
)

// Cluster is members that keep their files below one directory.
type Cluster struct {
	Members []*Member
	// TLS is with what clients come, if members want certificates.
	TLS *tls.Config
}

// Member has a name, places and a command line, whether or not it runs.
type Member struct {
	Name         string
	Client, Peer Port
	// Scheme of its URLs.
	Scheme string
	Program
	// Process is nil while it does not run.
	Process *Process
}

// Prepare is a cluster of which no member runs yet, so that its flags can still be changed.
func Prepare(binary, home, scheme string, size int) (*Cluster, error) {
	c := &Cluster{}
	var everybody []string
	for at := range size {
		m, err := NewMember(binary, home, scheme, fmt.Sprintf("m%d", at))
		if err != nil {
			c.End()
			return nil, err
		}
		everybody = append(everybody, m.Name+"="+m.PeerURL())
		c.Members = append(c.Members, m)
	}
	for _, m := range c.Members {
		m.Arguments = append(m.Arguments, "--initial-cluster="+strings.Join(everybody, ","),
			"--initial-cluster-state=new", "--initial-cluster-token="+home)
	}
	return c, nil
}

// NewMember is one that is told of no cluster yet.
func NewMember(binary, home, scheme, name string) (*Member, error) {
	m := &Member{Name: name, Scheme: scheme}
	var err error
	if m.Client, err = Reserve(); err != nil {
		return nil, err
	}
	if m.Peer, err = Reserve(); err != nil {
		m.Client.Close()
		return nil, err
	}
	m.Program = Program{Path: binary, Log: filepath.Join(home, name+".log"), Arguments: []string{
		"--name=" + name, "--data-dir=" + filepath.Join(home, name+".data"),
		"--listen-client-urls=" + m.URL(), "--advertise-client-urls=" + m.URL(),
		"--listen-peer-urls=" + m.PeerURL(), "--initial-advertise-peer-urls=" + m.PeerURL(),
	}}
	return m, nil
}

// URL is where clients find the member.
func (m *Member) URL() string { return m.Scheme + "://" + m.Client.Address() }

// PeerURL is where other members find it.
func (m *Member) PeerURL() string { return m.Scheme + "://" + m.Peer.Address() }

// Argument is the value of a flag on the member's command line.
func (m *Member) Argument(flag string) string {
	for _, argument := range m.Arguments {
		if value, found := strings.CutPrefix(argument, flag+"="); found {
			return value
		}
	}
	panic(flag)
}

// Set gives a flag this value from the next start on.
func (m *Member) Set(flag, value string) {
	isIt := func(argument string) bool { return strings.HasPrefix(argument, flag+"=") }
	m.Arguments = append(slices.DeleteFunc(m.Arguments, isIt), flag+"="+value)
}

// Start starts a member that does not run, with a new log, and does not wait for it.
func (m *Member) Start() error {
	if err := os.RemoveAll(m.Log); err != nil {
		return err
	}
	var err error
	m.Process, err = m.Program.Start()
	return err
}

// Ready waits until the member serves clients.
func (m *Member) Ready() error {
	for end := time.Now().Add(Patience); time.Now().Before(end); time.Sleep(poll) {
		log, err := os.ReadFile(m.Log)
		if err == nil && bytes.Contains(log, []byte(ReadyLine)) {
			return nil
		}
		if !m.Process.Running() {
			return fmt.Errorf("%s has ended:\n%s", m.Name, m.LogEnd(5))
		}
	}
	return fmt.Errorf("%s is not ready in %v:\n%s", m.Name, Patience, m.LogEnd(5))
}

// Kill ends a member without warning, and waits until it is gone.
func (m *Member) Kill() {
	if m.Process != nil {
		m.Process.Kill()
		m.Process = nil
	}
}

// LogEnd is the last lines that the member has logged.
func (m *Member) LogEnd(lines int) string {
	log, _ := os.ReadFile(m.Log)
	all := strings.Split(strings.TrimSpace(string(log)), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// Start starts all members with these flags beside their own, and waits until they serve.
func (c *Cluster) Start(flags ...string) error {
	for _, m := range c.Members {
		m.Arguments = append(m.Arguments, flags...)
		if err := m.Start(); err != nil {
			return err
		}
	}
	for _, m := range c.Members {
		if err := m.Ready(); err != nil {
			return err
		}
	}
	return nil
}

// Endpoints are where clients find the members.
func (c *Cluster) Endpoints() []string {
	var endpoints []string
	for _, m := range c.Members {
		endpoints = append(endpoints, m.URL())
	}
	return endpoints
}

// Leader finds the member that leads, once one does.
func (c *Cluster) Leader(ctx context.Context) (int, error) {
	for {
		for at, m := range c.Members {
			if m.Process != nil && c.leads(ctx, m.URL()) {
				return at, nil
			}
		}
		select {
		case <-ctx.Done():
			return 0, errors.New("no member says that it leads")
		case <-time.After(poll):
		}
	}
}

func (c *Cluster) leads(ctx context.Context, endpoint string) bool {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{endpoint}, TLS: c.TLS, Logger: zap.NewNop(),
	})
	if err != nil {
		return false
	}
	defer client.Close()
	status, err := client.Status(ctx, endpoint)
	return err == nil && status.Leader == status.Header.MemberId
}

// Stop asks all members to end.
func (c *Cluster) Stop() {
	var all sync.WaitGroup
	for _, m := range c.Members {
		if m.Process != nil {
			all.Go(m.Process.Stop)
		}
	}
	all.Wait()
	c.End()
}

// End kills what still runs, and gives the ports back.
func (c *Cluster) End() {
	for _, m := range c.Members {
		m.Kill()
		m.Client.Close()
		m.Peer.Close()
	}
}
