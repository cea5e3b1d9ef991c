package main

// One member whose store is several times as large as its memory limit.

import (
	"context"
	"errors"
	"flag"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// One in so many Secrets is rewritten, so that the compaction has history to remove.
const rewrittenShare = 4

func largeStoreMode(flags *flag.FlagSet) func(context.Context, *setup) error {
	var o operation
	o.take(flags, 1000, 12<<10)
	limitMiB := flags.Int64("memory-mib", 2<<10, "the member's memory limit, which includes its page cache")
	return func(ctx context.Context, s *setup) error {
		if err := o.validate(); err != nil {
			return err
		}
		group, err := members.NewCgroup(*limitMiB << 20)
		if err != nil {
			return err
		}
		defer group.Remove()
		binary, err := group.Wrap(s.ours)
		if err != nil {
			return err
		}
		s.members = 1
		var steps stopwatch
		result, err := o.compactLargeStore(ctx, s, server{oursName, binary}, &steps)
		kills, unknown := group.OOMKills()
		if kills > 0 {
			err = errors.Join(errors.New("the member was killed for lack of memory"), err)
		}
		if err := errors.Join(err, unknown); err != nil {
			return err
		}
		title := fmt.Sprintf("%d MiB of Secrets on one member that is limited to %d MiB, under the load of %d nodes.",
			o.storeMiB, *limitMiB, o.nodeCount)
		return errors.Join(steps.report(title, result), s.results.write("large-store", result))
	}
}

// compactLargeStore fills the store and then, under load, rewrites part of it, compacts it and reads it.
func (o *operation) compactLargeStore(ctx context.Context, s *setup, of server, steps *stopwatch) (*outcome, error) {
	var t *trial
	var load workload
	var stored *secrets
	if err := steps.time("fill", func() (err error) {
		t, load, stored, err = o.prepare(ctx, s, of)
		return err
	}); err != nil {
		return nil, err
	}
	defer t.close()
	client, member := t.world.servers[0].own.Client, t.world.cluster.Members[0]
	for _, server := range t.world.servers {
		server.sharesCompaction = true
	}
	// Returns the revision and the bytes in use.
	status := func(ctx context.Context, name string) (int64, int64, error) {
		status, err := client.Status(ctx, member.URL())
		if err != nil {
			return 0, 0, err
		}
		steps.Row("size in use "+name+", MiB", figure(mebibytes(status.DbSizeInUse)))
		return status.Header.Revision, status.DbSizeInUse, nil
	}
	result, err := o.run(ctx, t, load, func(ctx context.Context) error {
		rewritten := stored.count / rewrittenShare
		if err := steps.time("rewrite a quarter", func() error { return stored.write(ctx, client, rewritten) }); err != nil {
			return err
		}
		revision, before, err := status(ctx, "before")
		if err != nil {
			return err
		}
		if err := steps.time("compact", func() error {
			_, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical())
			return err
		}); err != nil {
			return err
		}
		_, after, err := status(ctx, "after")
		if err != nil {
			return err
		}
		// The load has written meanwhile.
		if freed := before - after; freed < int64(rewritten)*secretBytes*3/4 {
			return fmt.Errorf("the compaction has freed only %d bytes", freed)
		}
		return steps.time("check", func() error { return stored.check(ctx, client) })
	})
	if err != nil {
		return nil, err
	}
	used, err := member.Process.Usage()
	steps.Row("peak RSS, MiB", figure(mebibytes(used.PeakResident)))
	return result, err
}
