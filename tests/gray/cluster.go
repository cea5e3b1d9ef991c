package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	// The number of members.
	size = 3
	// A disk's image is sparse, so only written blocks use memory.
	diskMiB = 4 << 10
)

// cluster is one server's members, each in its own network namespace.
type cluster struct {
	*members.Cluster
	server    string
	logPrefix string
	network   *network
	// disks is empty if the members use the machine's disk.
	disks []*members.Disk
	// The members' roles before the fault.
	leader, follower, other int

	// faulty ends when the cluster is healed, and with it the tasks in background.
	faulty     context.Context
	endFault   context.CancelFunc
	background sync.WaitGroup
	clients    []*clientv3.Client
}

// prepareCluster does not start the members. Their logs are named logPrefix-MEMBER.log.
func prepareCluster(server string, n *network, logPrefix string) *cluster {
	c := &cluster{Cluster: must(members.Prepare("nsenter", n.dir, "http", size)), server: server, logPrefix: logPrefix, network: n}
	c.faulty, c.endFault = context.WithCancel(context.Background())
	var peers []string
	for at, m := range c.Members {
		m.Client.Host, m.Peer.Host = n.hosts[at].Address, n.hosts[at].Address
		m.Arguments = append([]string{"--net=" + n.hosts[at].Namespace, server}, m.Arguments...)
		m.Log = logPrefix + "-" + m.Name + ".log"
		m.Set("--data-dir", filepath.Join(must(os.MkdirTemp(n.dir, "member-")), "disk", "data"))
		m.Set("--listen-client-urls", m.URL())
		m.Set("--advertise-client-urls", m.URL())
		m.Set("--listen-peer-urls", m.PeerURL())
		m.Set("--initial-advertise-peer-urls", m.PeerURL())
		peers = append(peers, m.Name+"="+m.PeerURL())
	}
	for _, m := range c.Members {
		m.Set("--initial-cluster", strings.Join(peers, ","))
	}
	return c
}

func (c *cluster) startInMemory() {
	for _, m := range c.Members {
		dir := filepath.Dir(m.Argument("--data-dir"))
		check(syscall.Mount("tmpfs", filepath.Dir(dir), "tmpfs", 0, ""))
		c.disks = append(c.disks, must(c.network.injector.MountDisk(dir, diskMiB)))
	}
	check(c.Start())
	// A member may behave differently until it has measured its peers.
	time.Sleep(2 * time.Second)
	c.findRoles()
}

func (c *cluster) findRoles() {
	ctx, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()
	c.leader = must(c.Leader(ctx))
	c.follower, c.other = (c.leader+1)%size, (c.leader+2)%size
}

// connect returns a client of these members, which is closed with the cluster.
func (c *cluster) connect(indexes ...int) *clientv3.Client {
	var endpoints []string
	for _, at := range indexes {
		endpoints = append(endpoints, c.Members[at].URL())
	}
	client := newClient(endpoints)
	c.clients = append(c.clients, client)
	return client
}

// alternate turns a fault on and off until the cluster is healed.
func (c *cluster) alternate(on, off time.Duration, set func(isOn bool)) {
	c.background.Go(func() {
		for c.faulty.Err() == nil {
			set(true)
			sleep(c.faulty, on)
			set(false)
			sleep(c.faulty, off)
		}
	})
}

// addLoad puts values through the member that no fault affects, until the cluster is healed. The puts are not measured.
func (c *cluster) addLoad(perSecond, valueBytes int) {
	client := c.connect(c.other)
	c.background.Go(func() {
		atRate(c.faulty, time.Second/time.Duration(perSecond), func(n int) {
			ctx, cancel := context.WithTimeout(c.faulty, requestTimeout)
			defer cancel()
			_, _ = client.Put(ctx, fmt.Sprint("load/", n), randomValue(valueBytes))
		})
	})
}

// fill writes values of 4 kB. It returns early if ctx ends.
func fill(ctx context.Context, client *clientv3.Client, megabytes int) {
	const valueBytes, batch = 4000, 50
	for first := 0; first*valueBytes < megabytes*1e6 && ctx.Err() == nil; first += batch {
		var puts []clientv3.Op
		for n := range batch {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("fill/", first+n), randomValue(valueBytes)))
		}
		retry(func(attempt context.Context) (*clientv3.TxnResponse, error) {
			return client.Txn(attempt).Then(puts...).Commit()
		})
	}
}

func (c *cluster) setPaused(member int, isPaused bool) {
	signal := syscall.SIGCONT
	if isPaused {
		signal = syscall.SIGSTOP
	}
	c.Members[member].Process.Send(signal)
}

// heal ends all faults and additional load.
func (c *cluster) heal() {
	c.endFault()
	c.background.Wait()
	c.network.heal()
	for _, d := range c.disks {
		check(d.SetFrozen(false))
	}
	for at := range c.Members {
		c.setPaused(at, false)
	}
}

// close removes the cluster. It is fatal if a member has exited, because that would be a different fault.
func (c *cluster) close() {
	c.heal()
	for _, client := range c.clients {
		client.Close()
	}
	for _, m := range c.Members {
		if !m.Process.Running() {
			log.Fatalf("%s has exited:\n%s", m.Name, m.LogEnd(10))
		}
	}
	c.End()
	for _, d := range c.disks {
		check(d.Unmount())
		check(syscall.Unmount(filepath.Dir(d.Dir()), syscall.MNT_DETACH))
	}
}

// logStart prints what is needed to find the fault in the members' logs.
func (c *cluster) logStart() {
	log.Printf("%s: the fault starts at %s; leader m%d, follower m%d",
		filepath.Base(c.server), time.Now().UTC().Format("15:04:05.000Z"), c.leader, c.follower)
}
