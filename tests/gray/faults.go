package main

import (
	"log"
	"time"

	"orrery.invalid/tests/output"
)

const (
	faultTime = 20 * time.Second
	// The targets.
	maxFailedPercent = 0.5
	maxWatchLag      = 1500 * time.Millisecond
)

// fault is a row of the comparison with etcd.
type fault struct {
	name string
	// prepare, if set, runs before the workload starts.
	prepare func(*cluster)
	// inject starts the fault, which lasts until the cluster is healed.
	inject func(*cluster)
	// avoidsLeader gives the client only the followers' endpoints.
	avoidsLeader           bool
	noTargets, noLagTarget bool
}

var faultHead = []string{"fault", "failed, %", "write gap, s", "p99, s", "watch lag, s", "leases lost", "new terms"}

var faults = []fault{
	{name: "none", inject: func(*cluster) {}},
	{name: "leader-disk-slow", inject: func(c *cluster) {
		c.alternate(200*time.Millisecond, 2*time.Millisecond, func(isOn bool) { check(c.disks[c.leader].SetFrozen(isOn)) })
	}},
	{name: "leader-disk-hung", inject: hangLeaderDisk},
	{name: "leader-disk-hung-load", inject: func(c *cluster) { hangLeaderDisk(c); c.addLoad(50, 40_000) }},
	{
		name: "leader-disk-hung-backlog", avoidsLeader: true,
		prepare: func(c *cluster) { hangLeaderDisk(c); fill(c.faulty, c.connect(c.other), stallMegabytes) },
		inject:  func(c *cluster) { c.addLoad(500, 16) },
	},
	{name: "follower-disk-hung", inject: hangFollowerDisk},
	{name: "follower-disk-hung-load", inject: func(c *cluster) { hangFollowerDisk(c); c.addLoad(50, 40_000) }},
	{name: "follower-isolated", inject: func(c *cluster) { c.network.impairMember(c.follower, down) }},
	{name: "leader-isolated", inject: isolateLeader},
	{name: "leader-isolated-after-spike", prepare: delayFollower, inject: isolateLeader},
	{name: "link-down", inject: func(c *cluster) {
		c.network.impair(down, func(from, to int) bool { return from != c.other && to != c.other })
	}},
	{name: "leader-inbound-down", inject: func(c *cluster) {
		c.network.impair(down, func(_, to int) bool { return to == c.leader })
	}},
	{name: "leader-frozen", noTargets: true, inject: func(c *cluster) { c.setPaused(c.leader, true) }},
	{name: "leader-throttled", inject: func(c *cluster) {
		c.alternate(190*time.Millisecond, 10*time.Millisecond, func(isOn bool) { c.setPaused(c.leader, isOn) })
	}},
	{name: "leader-packet-loss", inject: func(c *cluster) { c.network.impairMember(c.leader, impairment{LossPercent: 10}) }},
	{name: "leader-flapping", noLagTarget: true, inject: flapLeader},
	{name: "restart-behind", prepare: leaveFollowerBehind(10e6), inject: startFollower},
	{name: "rolling-restart", inject: restartAll},
}

// run measures the fault with the workload as the client.
func (f fault) run(c *cluster) (cells []string, verdict string) {
	c.startInMemory()
	defer c.close()
	if f.prepare != nil {
		f.prepare(c)
	}
	endpoints := []int{c.follower, c.other}
	if !f.avoidsLeader {
		endpoints = append(endpoints, c.leader)
	}
	r := measure(c, c.connect(endpoints...), func() {
		elapsed := time.After(faultTime)
		c.logStart()
		f.inject(c)
		<-elapsed
	})
	log.Print(r.details())
	return r.cells(), f.verdict(r)
}

// verdict compares Orrery's result with the targets.
func (f fault) verdict(r result) string {
	if f.noTargets {
		return "no target"
	}
	return output.Verdict(r.failedPercent() <= maxFailedPercent && r.lostLeases == 0 && (r.watchLag < maxWatchLag || f.noLagTarget))
}

func hangLeaderDisk(c *cluster) { check(c.disks[c.leader].SetFrozen(true)) }

func hangFollowerDisk(c *cluster) { check(c.disks[c.follower].SetFrozen(true)) }

func isolateLeader(c *cluster) { c.network.impairMember(c.leader, down) }

func delayFollower(c *cluster) {
	c.network.impairMember(c.follower, impairment{Delay: 300 * time.Millisecond})
	time.Sleep(15 * time.Second)
	c.network.heal()
	time.Sleep(15 * time.Second)
	c.findRoles()
}

func flapLeader(c *cluster) {
	c.alternate(2*time.Second, 2*time.Second, func(isOn bool) {
		if isOn {
			isolateLeader(c)
		} else {
			c.network.heal()
		}
	})
}

func leaveFollowerBehind(bytesPerSecond int) func(*cluster) {
	return func(c *cluster) {
		c.Members[c.follower].Process.Stop()
		fill(c.faulty, c.connect(c.leader), 120)
		c.network.impairMember(c.follower, impairment{Delay: 10 * time.Millisecond, BytesPerSecond: bytesPerSecond})
	}
}

func startFollower(c *cluster) { check(c.Members[c.follower].Start()) }

func restartAll(c *cluster) {
	for _, at := range []int{c.leader, c.follower, c.other} {
		m := c.Members[at]
		m.Process.Stop()
		check(m.Start())
		check(m.Ready())
		time.Sleep(3 * time.Second)
	}
}
