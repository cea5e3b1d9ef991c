package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	random "math/rand/v2"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
)

// Time between two switches, in which the side that follows must keep up.
const between = 4 * time.Second

// The two switches. The first cutover has waited for an API server that might have been forgotten.
var switches = [][]string{{"cutover", "--quiet-for=1s"}, {"rollback"}}

// moving runs a control plane on etcd, makes Orrery its standby, and points the API server there.
func moving(ctx context.Context, s *sides, measure func(*traffic) error) error {
	ctx, end := context.WithCancel(ctx)
	defer end()
	p, err := plane.Start(ctx, plane.Config{
		Binaries: s.binaries, Home: s.home, APIServers: 1, Nodes: s.nodes, Frugal: s.isFrugal,
		Storage: plane.Storage{Endpoints: s.old.Endpoints(), Bundle: s.authority.Bundle(), Client: s.client},
	})
	if err != nil {
		return err
	}
	defer p.Stop()
	if _, err := s.standBy(); err != nil {
		return err
	}
	if err := s.untilCompared(ctx, 2); err != nil {
		return err
	}
	if s.prefix == "" {
		if _, err := s.tool.Run("cutover"); err == nil || !strings.Contains(err.Error(), "the API server at 192.0.2.1") {
			return fmt.Errorf("cutover does not name the API server that writes past it: %v", err)
		}
	}
	if err := p.APIServers[0].MoveTo(ctx, s.ours.Endpoints()); err != nil {
		return err
	}
	if err := until(ctx, func() error { _, err := s.tool.Run("cutover", "--dry-run"); return err }); err != nil {
		return err
	}
	client, err := p.FrugalClientset(0)
	if err != nil {
		return err
	}
	maps := client.CoreV1().ConfigMaps(namespace)
	if s.prefix != "" {
		if maps, err = customMaps(ctx, client, *p.APIServers[0].Config); err != nil {
			return err
		}
	}
	t, err := startTraffic(ctx, client, maps, s)
	if err != nil {
		return err
	}
	time.Sleep(between)
	if err := measure(t); err != nil {
		return err
	}
	if failed := p.Failed(); len(failed) > 0 {
		return errors.New(strings.Join(failed, "; "))
	}
	return nil
}

// switchAgainAndAgain returns the longest time without a write in the cutovers, and in the rollbacks.
func switchAgainAndAgain(s *sides, t *traffic) (longest [2]time.Duration, err error) {
	for n := range 2 * s.switches {
		since := time.Now()
		var report members.Report
		machine := members.WatchMachine(s.home, func() {
			report, err = s.tool.Report(switches[n%2]...)
			time.Sleep(between)
		})
		if err != nil {
			return longest, err
		}
		gap, writes := t.longestGap(since)
		log.Printf("%s %d writes in %.1f s, none for %v; %s",
			report.Steps[0], writes, time.Since(since).Seconds(), gap.Round(time.Millisecond), machine)
		longest[n%2] = max(longest[n%2], gap)
	}
	return longest, nil
}

func measureSwitches(ctx context.Context, s *sides) error {
	if err := s.preferEtcd(); err != nil {
		log.Print("etcd cannot be given a higher priority, and may fall behind: ", err)
	}
	return moving(ctx, s, func(t *traffic) error {
		// What the API server has counted: failed requests to the store, and caches that were filled anew.
		counted := func() (failed, relisted int64, err error) {
			failed, err = t.metric(ctx, "etcd_request_errors_total")
			relisted, other := t.metric(ctx, "apiserver_watch_cache_initializations_total")
			return failed, relisted, errors.Join(err, other)
		}
		failedBefore, relistedBefore, err := counted()
		if err != nil || relistedBefore == 0 {
			return fmt.Errorf("the API server does not count its caches: %v", err)
		}
		begun := time.Now()
		before, err := s.tool.Report("show")
		if err != nil {
			return err
		}
		longest, err := switchAgainAndAgain(s, t)
		if err != nil {
			return err
		}
		report, unshown := s.tool.Report("show")
		rate := float64(report.Standby.Revision-before.Standby.Revision) / time.Since(begun).Seconds()
		failed, relisted, err := counted()
		if err = errors.Join(err, unshown, t.finish(ctx)); err != nil {
			return err
		}
		// The API server compacts what is five minutes old.
		differences, err := s.differences(ctx, max(1, report.Standby.Revision-int64(100*rate)))
		row(fmt.Sprintf("writes a second with %d nodes, of %d", s.nodes, s.rate), int(rate), ">=", s.rate*95/100, "")
		row(fmt.Sprintf("longest time without a write in %d cutovers", s.switches), longest[0], "<", 1, "s")
		row(fmt.Sprintf("longest time without a write in %d rollbacks", s.switches), longest[1], "<", 1, "s")
		row("requests that failed", t.failed.Load()+failed-failedBefore, "<=", 0, "")
		row("informers and caches that listed anew", t.relisted.Load()+relisted-relistedBefore, "<=", 0, "")
		row("watch events lost or repeated", t.wrongEvents.Load(), "<=", 0, "")
		row("differences: 100 hashes, leases, users", differences, "<=", 0, "")
		return err
	})
}

func measureKills(ctx context.Context, s *sides) error {
	return moving(ctx, s, func(t *traffic) error {
		stuck, kill := 0, 0
		for ; kill < s.kills && stuck == 0; kill++ {
			order := switches[kill%2]
			if err := killDuring(ctx, []*members.Cluster{s.ours, s.old}[kill/2%2], func() { _, _ = s.tool.Run(order...) }); err != nil {
				return err
			}
			// Writes go on before anybody has done anything, and the same order then has its effect.
			since := time.Now()
			err := until(ctx, func() error {
				if _, writes := t.longestGap(since); writes < s.rate {
					return errors.New("writes do not go on")
				}
				_, err := s.tool.Run(order...)
				return err
			})
			if err != nil {
				log.Printf("after kill %d, in a %s: %v", kill+1, order[0], err)
				stuck++
			}
		}
		err := t.finish(ctx)
		row(fmt.Sprintf("acknowledged writes lost in %d kills", kill), t.lost.Load(), "<=", 0, "")
		row("states that need a person", stuck, "<=", 0, "")
		return err
	})
}

// killDuring kills a member, mostly the leader, within the time that a switch takes, and starts it again.
func killDuring(ctx context.Context, c *members.Cluster, order func()) error {
	leader, err := c.Leader(ctx)
	if err != nil {
		return err
	}
	victim := c.Members[(leader+random.IntN(3)/2)%len(c.Members)]
	var given sync.WaitGroup
	given.Go(order)
	time.Sleep(random.N(1500 * time.Millisecond))
	victim.Kill()
	given.Wait()
	if err := victim.Start(); err != nil {
		return err
	}
	return victim.Ready()
}

func measureCopy(ctx context.Context, s *sides) error {
	client, err := connectTo(s.old)
	if err != nil {
		return err
	}
	defer client.Close()
	// Objects that can't be compressed, and fill a page of etcd's file each.
	const valueBytes, atOnce = 4000, 128
	var revision int64
	for part := range s.copyMiB << 20 / valueBytes / atOnce {
		var puts []clientv3.Op
		for range atOnce {
			value := make([]byte, valueBytes)
			// It never fails.
			_, _ = rand.Read(value)
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("/registry/pods/%s/%d", rand.Text(), part), string(value)))
		}
		done, err := client.Txn(ctx).Then(puts...).Commit()
		if err != nil {
			return err
		}
		revision = done.Header.Revision
	}
	begun := time.Now()
	if _, err := s.standBy(); err != nil {
		return err
	}
	row("connect to the first report", time.Since(begun), "<", 3, "s")
	err = until(ctx, func() error {
		report, err := s.tool.Report("show")
		if err == nil && (report.Standby.State != "Standby" || report.Standby.Revision < revision) {
			err = fmt.Errorf("not in step at %d: %+v", revision, report.Standby)
		}
		return err
	})
	inStep := time.Since(begun)
	// Not timed with it: that is mostly etcd, which reads all its file again, and from the disk if it must.
	if err = errors.Join(err, s.untilCompared(ctx, revision)); err != nil {
		return err
	}
	log.Printf("the hashes were found equal after %.0f s", time.Since(begun).Seconds())
	row(fmt.Sprintf("%d MiB in step", s.copyMiB), inStep, "<", 60, "s")
	return nil
}
