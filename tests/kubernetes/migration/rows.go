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
		row(fmt.Sprintf("kills: acknowledged writes lost in %d kills", kill), t.lost.Load(), "<=", 0, "")
		row("kills: states needing manual intervention", stuck, "<=", 0, "")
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
	row("copy: time from connect to the first report", time.Since(begun), "<", 3, "s")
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
	row(fmt.Sprintf("copy: time to sync %d MiB", s.copyMiB), inStep, "<", 60, "s")
	return nil
}
