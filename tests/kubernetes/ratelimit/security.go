package main

// The CPU time that auditing and encryption at rest add to a request.

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/paired"
)

// coldBytes is the size of a value when the keys are to exceed the caches: 100 MB against 18 MiB.
const coldBytes = 1024

// featureCost is a cluster with a feature against one without it.
type featureCost struct {
	what string
	// target is the highest acceptable increase, in per cent.
	target float64
	// feature changes the members of the first cluster, and common those of both. Either may be nil.
	feature, common func(*members.Member)
	// prepare runs before the load. isFirst is true for the cluster with the feature.
	prepare func(ctx context.Context, l *loaded, isFirst bool) error
	request request
}

func (o options) measureSecurity(ctx context.Context, name string) error {
	dir, err := os.MkdirTemp("", "orrery-key-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	keyFile, err := members.WriteSecret(dir, "key")
	if err != nil {
		return err
	}
	encrypt := func(m *members.Member) { m.Set("--encryption-key-file", keyFile) }
	small := func(m *members.Member) { m.Set("--memory-budget-bytes", fmt.Sprint(32<<20)) }
	earlier := func(m *members.Member) { m.Path = o.before }
	switch name {
	case "audit":
		return o.compare(ctx, featureCost{"put with auditing", 3, nil, nil, enableAudit, randomPut}, nil)
	case "audit-log":
		return o.compare(ctx, featureCost{"put with auditing and an audit log on every member", 3, (*members.Member).Audit, nil, enableAudit, randomPut}, nil)
	case "encryption":
		return o.compare(ctx, featureCost{"put with encryption", 5, encrypt, nil, nil, randomPut}, nil)
	case "cold-get":
		return o.compare(ctx, featureCost{"get that misses the cache, with encryption", 15, encrypt, small, fillCold, randomGet}, nil)
	case "neither":
		return o.compare(ctx, featureCost{"put with neither, relative to a build without both", 1, nil, nil, nil, randomPut}, earlier)
	}
	return errors.New("unknown scenario; valid scenarios: tenants, api-server, prices, cost, audit, audit-log, encryption, cold-get, neither")
}

// compare prints the mean increase over several pairs of clusters. baseline changes the members of the second.
func (o options) compare(ctx context.Context, c featureCost, baseline func(*members.Member)) error {
	o.time /= pairs
	// Pairs differ by more than a small target.
	count := pairs
	if c.target < 10 {
		count *= 2
	}
	sides := [2]side{{o, o.server}, {o, o.server}}
	for at, own := range []func(*members.Member){c.feature, baseline} {
		sides[at].configure = slices.DeleteFunc([]func(*members.Member){c.common, own}, func(f func(*members.Member)) bool { return f == nil })
	}
	var measured ratios
	err := inPairs(ctx, count, sides, func(ctx context.Context, with, without *store) error {
		return c.measure(ctx, with, without, &measured)
	})
	if err != nil {
		return err
	}
	var each []float64
	for _, yield := range measured.yields {
		each = append(each, 100*(1/yield-1))
	}
	mean, standardError := paired.Estimate(each)
	log.Printf("%s: %+.1f %%, with a standard error of %.1f, of %+.1f", c.what, mean, standardError, each)
	row(c.what, fmt.Sprintf("%+.1f", mean), "<=", c.target, "%")
	return nil
}

func (c featureCost) measure(ctx context.Context, with, without *store, measured *ratios) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	both, err := connect(ctx, with, without)
	for at, l := range both {
		if err == nil && c.prepare != nil {
			err = c.prepare(ctx, l, at == 0)
		}
	}
	// A kernel that reclaims idle pages would make one cluster read from disk, which doubles its CPU time.
	for _, l := range both {
		err = errors.Join(err, lockTables(ctx, l))
	}
	if err != nil {
		return err
	}
	return measured.add(ctx, both, c.request)
}

// lockTables keeps the members' table files in the page cache until the context ends.
func lockTables(ctx context.Context, l *loaded) error {
	for _, m := range l.Members {
		// The pattern is valid.
		tables, _ := filepath.Glob(filepath.Join(m.Argument("--data-dir"), "member/state/state-*/*.sst"))
		for _, table := range tables {
			if err := lockFile(ctx, table); err != nil && !errors.Is(err, os.ErrNotExist) {
				return fmt.Errorf("cannot lock %s in memory, which needs root or `ulimit -l unlimited`: %w", table, err)
			}
		}
	}
	return nil
}

func lockFile(ctx context.Context, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil || info.Size() == 0 {
		return err
	}
	pages, err := syscall.Mmap(int(file.Fd()), 0, int(info.Size()), syscall.PROT_READ, syscall.MAP_SHARED|syscall.MAP_LOCKED)
	if err == nil {
		context.AfterFunc(ctx, func() { _ = syscall.Munmap(pages) })
	}
	return err
}

func enableAudit(_ context.Context, l *loaded, isFirst bool) (err error) {
	if isFirst {
		_, err = l.tool.Do("audit", "enable")
	}
	return err
}

// fillCold writes every key with a value that does not compress, and moves them all to table files.
func fillCold(ctx context.Context, l *loaded, _ bool) error {
	var written atomic.Int64
	put := func(ctx context.Context, kv pb.KVClient) error {
		random := make([]byte, coldBytes)
		// It never fails.
		_, _ = rand.Read(random)
		// Neighbours in key order must not share a block.
		number := int(written.Add(1)) * 7919 % costKeys
		_, err := kv.Put(ctx, &pb.PutRequest{Key: costKey(number), Value: random})
		return err
	}
	for written.Load() < costKeys {
		if _, err := l.load(ctx, put); err != nil {
			return err
		}
	}
	client, err := l.client("one")
	if err != nil {
		return err
	}
	defer client.Close()
	for _, endpoint := range l.Endpoints() {
		if _, err := client.Defragment(ctx, endpoint); err != nil {
			return err
		}
	}
	return nil
}
