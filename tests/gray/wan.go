package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/output"
)

// The default regions of `orrery up`, and their round trips in milliseconds.
var (
	regionNames = [size]string{"eastus", "westeurope", "japaneast"}
	roundTrips  = [size][size]time.Duration{{0, 84, 158}, {84, 0, 226}, {158, 226, 0}}
)

const (
	// Two of the longest round trips, plus 10 ms.
	writeTargetMs = 462
	readTargetMs  = 10
	// Orrery derives its timing from the round trips of the first seconds.
	timingTime = 15 * time.Second
	// etcdMode takes the place of a read mode in the rows that measure etcd.
	etcdMode = "etcd"
)

func wanRows() (rows []row) {
	for _, mode := range []string{"read-index", "leader-lease", "commit-wait", etcdMode} {
		rows = append(rows,
			row{name: "latency-" + mode, scenario: func(c *cluster) { measureLatency(c.forMode(mode), mode) }},
			row{name: "lost-" + mode, scenario: func(c *cluster) { loseRegion(c.forMode(mode), mode) }})
	}
	return append(rows, row{name: "packet-loss", scenario: losePackets}, row{name: "apiserver", scenario: compareAPIServers})
}

// forMode returns Orrery's cluster c, or one of etcd on the same network.
func (c *cluster) forMode(mode string) *cluster {
	if mode != etcdMode {
		return c
	}
	if *etcd == "" {
		log.Fatal("this row needs etcd")
	}
	return prepareCluster(*etcd, c.network, c.logPrefix+"-etcd")
}

// setDistances gives all links their delay, and otherwise the given impairment.
func (n *network) setDistances(how impairment) {
	n.change(func(from, to int, link *impairment) {
		*link = how
		link.Delay = roundTrips[from][to] * time.Millisecond / 2
	})
}

// startRegions returns a client in each region, with the leader in the first.
func (c *cluster) startRegions(mode string) (clients []*clientv3.Client) {
	c.network.setDistances(impairment{})
	if mode == etcdMode {
		check(c.Start("--heartbeat-interval=250", "--election-timeout=2500"))
	} else {
		check(c.Start("--clock-error-bound=1ms"))
		time.Sleep(timingTime)
		run(c.server, "read-mode", "set", mode, "--endpoints", c.Members[0].URL())
	}
	for at := range size {
		clients = append(clients, c.connect(at))
	}
	c.leadFromFirst(clients)
	return clients
}

func (c *cluster) leadFromFirst(clients []*clientv3.Client) {
	first := retry(func(ctx context.Context) (*clientv3.GetResponse, error) { return clients[0].Get(ctx, key) })
	retry(func(ctx context.Context) (*clientv3.MoveLeaderResponse, error) {
		c.findRoles()
		return clients[c.leader].MoveLeader(ctx, first.Header.MemberId)
	})
	time.Sleep(3 * time.Second)
}

// regionalLoad spreads 100 puts and 100 linearizable gets per second over the clients, while during runs. It returns
// each client's requests, and all of them.
func regionalLoad(clients []*clientv3.Client, during func()) (byClient [size][]request, all history) {
	requesting, stop := context.WithCancel(context.Background())
	var mutex sync.Mutex
	epoch := time.Now()
	go func() {
		defer stop()
		during()
		all.end = time.Since(epoch)
	}()
	delay := atRate(requesting, 5*time.Millisecond, func(n int) {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		defer cancel()
		at, r := n/2%len(clients), request{kind: []string{"put", "get"}[n%2], start: time.Since(epoch)}
		if r.kind == "get" {
			_, r.err = clients[at].Get(ctx, key)
		} else if response, err := clients[at].Put(ctx, key, randomValue(256)); err == nil {
			r.revision = response.Header.Revision
		} else {
			r.err = err
		}
		mutex.Lock()
		defer mutex.Unlock()
		r.end = time.Since(epoch)
		byClient[at], all.requests = append(byClient[at], r), append(all.requests, r)
	})
	r := all.summarize(0)
	log.Printf("write gap %s s; requests were sent up to %v late%s", seconds(r.writeGap), delay.Round(time.Millisecond), r.failureLines())
	return byClient, all
}

func p99Ms(requests []request, kind string) string {
	var latencies []time.Duration
	for _, r := range requests {
		if r.kind == kind {
			latencies = append(latencies, r.end-r.start)
		}
	}
	return fmt.Sprintf("%.1f", members.P99(latencies).Seconds()*1000)
}

// printFigure prints a row that is compared with limit only if it has a target.
func printFigure(what string, value any, unit string, hasTarget bool, limit any) {
	if hasTarget {
		output.PrintFigure(what, value, "<", limit, unit)
	} else {
		output.PrintFigure(what, value, "none", 0, unit)
	}
}

// printFailed prints how many of the requests failed. If mustSucceed, the target is that none does.
func printFailed(what string, failed, requests int, mustSucceed bool) {
	relation := "none"
	if mustSucceed {
		relation = "<="
	}
	output.PrintFigure(what+": failed requests", failed, relation, 0, fmt.Sprint("of ", requests))
}

func measureLatency(c *cluster, mode string) {
	defer c.close()
	byRegion, all := regionalLoad(c.startRegions(mode), func() { time.Sleep(time.Minute) })
	for at, requests := range byRegion {
		what := fmt.Sprintf("latency-%s: %s, p99 of ", mode, regionNames[at])
		isLocal := mode == "commit-wait" || mode == "leader-lease" && at == 0
		printFigure(what+"reads", p99Ms(requests, "get"), "ms", isLocal, readTargetMs)
		printFigure(what+"writes", p99Ms(requests, "put"), "ms", mode == "commit-wait", writeTargetMs)
	}
	printFailed("latency-"+mode, all.summarize(0).failed, len(all.requests), mode != etcdMode)
}

// loseRegion drops all peer packets of the leader, and measures the clients of the other regions.
func loseRegion(c *cluster, mode string) {
	defer c.close()
	clients, failed, requests := c.startRegions(mode), 0, 0
	// The load must outlast the gap. etcd is only a baseline, so it has fewer of its longer rounds.
	outage, count := 4*time.Second, *rounds
	if mode == etcdMode {
		outage, count = 10*time.Second, (count+1)/2
	}
	var gaps []float64
	for range count {
		_, all := regionalLoad(clients[1:], func() {
			time.Sleep(2 * time.Second)
			c.network.impairMember(0, down)
			time.Sleep(outage)
		})
		r := all.summarize(0)
		gaps, failed, requests = append(gaps, r.writeGap.Seconds()), failed+r.failed, requests+r.requests
		c.network.setDistances(impairment{})
		c.leadFromFirst(clients)
	}
	what := "lost-" + mode + ": "
	printFigure(what+"median write gap", fmt.Sprintf("%.2f", members.Median(gaps)), "s", mode == "read-index", 1)
	printFigure(what+"longest write gap", fmt.Sprintf("%.2f", slices.Max(gaps)), "s", false, nil)
	printFailed("lost-"+mode, failed, requests, mode != etcdMode)
}

func losePackets(c *cluster) {
	defer c.close()
	clients := c.startRegions("read-index")
	term := func() uint64 {
		return retry(func(ctx context.Context) (*clientv3.PutResponse, error) { return clients[0].Put(ctx, key, "") }).Header.RaftTerm
	}
	before := term()
	c.network.setDistances(impairment{LossPercent: 1, Jitter: 20 * time.Millisecond})
	_, all := regionalLoad(clients, func() { time.Sleep(cmp.Or(*loadTime, 30*time.Minute)) })
	output.PrintFigure("packet-loss: elections", term()-before, "<=", 0, "terms")
	printFailed("packet-loss", all.summarize(0).failed, len(all.requests), false)
}
