package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/objects"
)

// loss is what a restore lacks: the age of the oldest acknowledged write, and revisions that differ.
type loss struct {
	missing     time.Duration
	differences int
	writes      int
}

// lost kills all members under load, and restores from a store that is slow, fails and lies.
func (s scene) lost(ctx context.Context) error {
	target, err := objects.Start()
	if err != nil {
		return err
	}
	defer target.Close()
	credentials, err := target.Flag(s.home)
	if err != nil {
		return err
	}
	target.Be(objects.Unreliable)
	var worst loss
	for round := range s.losses {
		found, err := s.loseAll(ctx, fmt.Sprintf("s3://%s/%d", objects.Bucket, round), credentials)
		if err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
		log.Printf("%.2f s missing of %d writes", found.missing.Seconds(), found.writes)
		worst = loss{missing: max(worst.missing, found.missing), differences: worst.differences + found.differences}
	}
	log.Printf("the store has lied %d times", target.Lies.Load())
	row(fmt.Sprintf("S3, all members lost %d times: worst RPO", s.losses), worst.missing, "<=", 1, "s")
	row("S3: mismatched revisions", worst.differences, "<=", 0, "")
	return nil
}

func (s scene) loseAll(ctx context.Context, url, credentials string) (found loss, err error) {
	flags, err := s.backupFlags(url, credentials)
	old, unready := s.prepare("round/old", 3)
	if err = errors.Join(err, unready); err != nil {
		return found, err
	}
	defer os.RemoveAll(filepath.Join(s.home, "round"))
	defer old.end()
	// So that some losses come in the midst of a checkpoint.
	if err := errors.Join(old.Start(append(flags, "--backup-checkpoint-bytes=150000")...), old.shipped(ctx)); err != nil {
		return found, err
	}
	l := startLoad(ctx, old.client, time.Millisecond)
	time.Sleep(time.Second + rand.N(1500*time.Millisecond))
	killed := time.Now()
	var all sync.WaitGroup
	for _, m := range old.Members {
		all.Go(m.Kill)
	}
	all.Wait()
	l.end()
	restored, err := s.restore("round/new", 1, append(flags, "--bump-revision=0"))
	if err != nil {
		return found, err
	}
	defer restored.end()
	later, differences, err := l.compare(ctx, restored.client)
	found = loss{differences: differences, writes: len(l.acknowledged)}
	for _, w := range later {
		found.missing = max(found.missing, killed.Sub(w.told))
	}
	return found, err
}

// restore makes all members at the same time, and starts them.
func (s scene) restore(name string, size int, flags []string) (*store, error) {
	restored, err := s.prepare(name, size)
	if err != nil {
		return nil, err
	}
	failures := make([]error, size)
	var all sync.WaitGroup
	for at, m := range restored.Members {
		// The target may have spoilt the last object just before the kill. What that loses is measured.
		all.Go(func() { _, failures[at] = m.Restore(append([]string{"--allow-earlier"}, flags...)...) })
	}
	all.Wait()
	if err = errors.Join(failures...); err == nil {
		err = restored.Start("--quota-backend-bytes=-1")
	}
	if err != nil {
		restored.end()
	}
	return restored, err
}

// large restores whatever mix of checkpoint and log the leader has left, from a directory.
func (s scene) large(ctx context.Context) error {
	const valueBytes = 4096
	flags, err := s.backupFlags("")
	old, unready := s.prepare("old", 3)
	if err = errors.Join(err, unready); err != nil {
		return err
	}
	defer old.end()
	keys := s.mib << 20 / valueBytes
	if err := old.Start(append(flags, "--quota-backend-bytes=-1")...); err != nil {
		return err
	}
	if err := errors.Join(old.fill(ctx, keys, valueBytes), old.shipped(ctx)); err != nil {
		return err
	}
	old.End()
	said, err := members.Tool{Binary: s.server, Flags: flags}.Do("backup", "restore", "--dry-run")
	if err = errors.Join(err, os.RemoveAll(filepath.Join(s.home, "old"))); err != nil {
		return err
	}
	log.Print(said)
	begun := time.Now()
	restored, err := s.restore("new", 3, flags)
	if err != nil {
		return err
	}
	defer restored.end()
	if _, err := restored.client.Put(ctx, "next", "v"); err != nil {
		return err
	}
	took := time.Since(begun)
	count, err := restored.client.Get(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || count.Count != int64(keys) {
		return fmt.Errorf("not all of %d keys are there: %v, %v", keys, count, err)
	}
	row(fmt.Sprintf("restore of %d MiB on 3 members: time to first write", s.mib), took, "<", 30, "s")
	return nil
}
