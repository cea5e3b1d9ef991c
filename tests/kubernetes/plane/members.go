package plane

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/members"
)

const (
	// How long members may take to answer after they were started.
	readyPatience = members.Patience
	callTimeout   = 3 * time.Second
	pollPause     = 200 * time.Millisecond
)

// Members are a cluster of three with certificates, started with the flags that kubeadm gives, that
// can be killed, paused, cut off from each other and replaced.
type Members struct {
	Authority *members.Authority
	// Client is the certificate that an API server shows.
	Client members.Pair

	cluster *members.Cluster
	network *members.Network

	mutex sync.Mutex
	list  []*member
}

type member struct {
	*members.Member
	// What processes that have ended had taken of the CPU.
	spent time.Duration
}

// The flag with the address of a member's relay, through which the others reach it.
const relayFlag = "--initial-advertise-peer-urls"

// StartMembers starts a cluster of this many, which keeps its files below a directory. The functions may
// change each member first.
func StartMembers(ctx context.Context, binary, home string, count int, configure ...func(*members.Member)) (*Members, error) {
	cluster, err := members.Prepare(binary, home, "https", count)
	if err != nil {
		return nil, err
	}
	for _, change := range configure {
		for _, one := range cluster.Members {
			change(one)
		}
	}
	m := &Members{cluster: cluster}
	m.network = members.NewNetwork(m.processes)
	if err := m.found(ctx, home); err != nil {
		m.Stop()
		return nil, err
	}
	return m, nil
}

// found gives the members certificates and relays, and starts them.
func (m *Members) found(ctx context.Context, home string) (err error) {
	if m.Authority, err = members.NewAuthority(filepath.Join(home, "etcd-certificates")); err != nil {
		return err
	}
	served, err := m.Authority.Issue("member")
	if err != nil {
		return err
	}
	if m.Client, err = m.Authority.Issue("kube-apiserver-etcd-client"); err != nil {
		return err
	}
	if m.cluster.TLS, err = m.Authority.ClientTLS(m.Client); err != nil {
		return err
	}
	if err := m.network.Attach(m.cluster); err != nil {
		return err
	}
	for _, one := range m.cluster.Members {
		m.list = append(m.list, &member{Member: one})
	}
	flags := append(m.Authority.MemberFlags(served), "--snapshot-count=10000",
		"--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s")
	for i, one := range m.list {
		one.Arguments = append(one.Arguments, flags...)
		if err := m.start(i, "new"); err != nil {
			return err
		}
	}
	return m.awaitAll(ctx)
}

// Endpoints are where clients find the members.
func (m *Members) Endpoints() []string { return m.cluster.Endpoints() }

func (m *Members) endpoint(i int) string { return m.list[i].URL() }

func (m *Members) peerURL(i int) string { return m.list[i].Argument(relayFlag) }

// Name is what a member is called.
func (m *Members) Name(i int) string { return m.list[i].Name }

// start keeps the member's log, in which Failed looks for panics of all its processes.
func (m *Members) start(i int, state string) error {
	one := m.list[i]
	one.Set("--initial-cluster-state", state)
	m.mutex.Lock()
	defer m.mutex.Unlock()
	running, err := one.Program.Start()
	if err != nil {
		return err
	}
	if one.Process != nil {
		one.spent += one.Process.CPU()
	}
	one.Process = running
	return nil
}

func (m *Members) processes() (processes []*members.Process) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for _, one := range m.list {
		processes = append(processes, one.Process)
	}
	return processes
}

// Connect makes a client of all members.
func (m *Members) Connect() (*clientv3.Client, error) { return m.connect(m.Endpoints()...) }

func (m *Members) connect(endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: m.cluster.TLS, Logger: zap.NewNop(),
		DialKeepAliveTime: 5 * time.Second, DialKeepAliveTimeout: 5 * time.Second,
	})
}

// awaitAll waits until each member can read what all have agreed on.
func (m *Members) awaitAll(ctx context.Context) error {
	for i := range m.list {
		if err := m.await(ctx, i); err != nil {
			return err
		}
	}
	return nil
}

func (m *Members) await(ctx context.Context, i int) error {
	client, err := m.connect(m.endpoint(i))
	if err != nil {
		return err
	}
	defer client.Close()
	return until(ctx, readyPatience, func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		_, err := client.Get(ctx, "none")
		if err != nil {
			return fmt.Errorf("%s does not answer: %w; see %s", m.list[i].Name, err, m.list[i].Log)
		}
		return nil
	})
}

// final is an error that time does not heal.
type final struct{ error }

// until asks again and again, and returns the last error if it takes too long.
func until(ctx context.Context, patience time.Duration, try func() error) error {
	for deadline := time.Now().Add(patience); ; {
		err := try()
		var end final
		if err == nil || errors.As(err, &end) || time.Now().After(deadline) {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pollPause):
		}
	}
}

// Leader finds the leader.
func (m *Members) Leader(ctx context.Context) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, readyPatience)
	defer cancel()
	return m.cluster.Leader(ctx)
}

func (m *Members) status(ctx context.Context, i int) (*clientv3.StatusResponse, error) {
	client, err := m.connect(m.endpoint(i))
	if err != nil {
		return nil, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return client.Status(ctx, m.endpoint(i))
}

// Kill ends a member without warning.
func (m *Members) Kill(i int) { m.list[i].Process.Kill() }

// Restart starts a member that was killed.
func (m *Members) Restart(ctx context.Context, i int) error {
	if err := m.start(i, "existing"); err != nil {
		return err
	}
	return m.await(ctx, i)
}

// Pause stops a member, whose connections stay open.
func (m *Members) Pause(i int) { m.list[i].Process.Send(syscall.SIGSTOP) }

// Resume lets a paused member go on.
func (m *Members) Resume(ctx context.Context, i int) error {
	m.list[i].Process.Send(syscall.SIGCONT)
	return m.await(ctx, i)
}

// CutOff separates a member from the others; clients still reach it.
func (m *Members) CutOff(i int) { m.network.CutOff(i) }

// Heal ends what CutOff began.
func (m *Members) Heal(ctx context.Context, i int) error {
	m.network.Heal(i)
	return m.await(ctx, i)
}

// Remove kills a member and has the others forget it.
func (m *Members) Remove(ctx context.Context, i int) error {
	status, err := m.status(ctx, i)
	if err != nil {
		return err
	}
	m.Kill(i)
	client, err := m.Connect()
	if err != nil {
		return err
	}
	defer client.Close()
	return until(ctx, readyPatience, func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		members, err := client.MemberList(ctx)
		if err != nil {
			return err
		}
		for _, known := range members.Members {
			if known.ID == status.Header.MemberId {
				_, err := client.MemberRemove(ctx, known.ID)
				return err
			}
		}
		return nil
	})
}

// Add has a removed member join anew and empty, first as a learner, as kubeadm does it.
func (m *Members) Add(ctx context.Context, i int) error {
	client, err := m.Connect()
	if err != nil {
		return err
	}
	defer client.Close()
	var id uint64
	err = until(ctx, readyPatience, func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		if known, err := client.MemberList(ctx); err == nil {
			for _, one := range known.Members {
				if one.PeerURLs[0] == m.peerURL(i) {
					id = one.ID
					return nil
				}
			}
		}
		added, err := client.MemberAddAsLearner(ctx, []string{m.peerURL(i)})
		if err == nil {
			id = added.Member.ID
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("adding a learner: %w", err)
	}
	if err := os.RemoveAll(m.list[i].Argument("--data-dir")); err != nil {
		return err
	}
	if err := m.start(i, "existing"); err != nil {
		return err
	}
	err = until(ctx, readyPatience, func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		_, err := client.MemberPromote(ctx, id)
		if errors.Is(err, rpctypes.ErrMemberNotLearner) {
			// An attempt whose answer was lost.
			return nil
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("promoting a learner: %w", err)
	}
	return m.await(ctx, i)
}

// Stop ends all members.
func (m *Members) Stop() {
	m.mutex.Lock()
	// Relays look at the processes of this list, which are about to go.
	m.list = nil
	m.mutex.Unlock()
	m.cluster.Stop()
	m.network.Close()
}

// Failed names the members that have ended by themselves, or say that they have panicked.
func (m *Members) Failed() []string {
	var failed []string
	for i, one := range m.list {
		if !one.Process.Running() {
			failed = append(failed, one.Name+" has ended")
		}
		failed = append(failed, panics(one.Name, m.list[i].Log)...)
	}
	return failed
}

// panics finds where a log tells of a panic.
func panics(name, log string) []string {
	text, err := os.ReadFile(log)
	if err != nil {
		return []string{err.Error()}
	}
	var found []string
	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(line, "panic:") || strings.Contains(line, `"msg":"panic`) ||
			strings.Contains(line, "Observed a panic") ||
			strings.Contains(line, "Cache consistency check failed") {
			found = append(found, name+": "+strings.TrimSpace(line))
		}
	}
	return found
}
