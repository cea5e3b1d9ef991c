package main

import (
	"context"
	"encoding/json"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/output"
)

// This much data fills the memtables of a member whose disk hangs, which stops its apply.
const stallMegabytes = 32

// hangApply measures the reactions to a leader that cannot apply. Times start when its disk hangs, which precedes that.
func hangApply(c *cluster) {
	c.startInMemory()
	defer c.close()
	client := c.connect(c.other)
	status := func(ctx context.Context) (*clientv3.StatusResponse, error) {
		return client.Status(ctx, client.Endpoints()[0])
	}
	oldLeader := retry(status).Leader
	c.logStart()
	hangLeaderDisk(c)
	c.background.Go(func() { fill(c.faulty, client, stallMegabytes) })
	c.addLoad(25, 256)

	reported := make(chan time.Duration)
	go func() { reported <- timeUntil(500*time.Millisecond, c.statusNamesLeaderDisk) }()
	moved := timeUntil(50*time.Millisecond, func(ctx context.Context) bool {
		now, err := status(ctx)
		return err == nil && now.Leader != 0 && now.Leader != oldLeader
	})
	output.PrintFigure("apply-hung: leadership moves", moved, "<=", 2, "s")
	output.PrintFigure("apply-hung: status names the disk", <-reported, "<=", 5, "s")
}

// timeUntil returns the time until a probe succeeds, or faultTime if none does. Probes may overlap.
func timeUntil(interval time.Duration, probe func(context.Context) bool) time.Duration {
	ctx, cancel := context.WithTimeout(context.Background(), faultTime)
	defer cancel()
	start, elapsed := time.Now(), faultTime
	succeed := sync.OnceFunc(func() { elapsed = time.Since(start); cancel() })
	atRate(ctx, interval, func(int) {
		if probe(ctx) {
			succeed()
		}
	})
	return elapsed
}

func (c *cluster) statusNamesLeaderDisk(ctx context.Context) bool {
	// The exit status is not zero if there are findings.
	output, _ := exec.CommandContext(ctx, c.server, "status", "--output=json", "--endpoints="+strings.Join(c.Endpoints(), ",")).Output()
	type finding struct{ Code, Message string }
	var report struct{ Findings []finding }
	if ctx.Err() != nil {
		return false
	}
	check(json.Unmarshal(output, &report))
	return slices.ContainsFunc(report.Findings, func(f finding) bool {
		return f.Code == "disk-stalled" && strings.Contains(f.Message, c.Members[c.leader].Name)
	})
}
