package main

// Replaces a member of a large store by etcd's procedure, under load.

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// Interval between attempts at a call that the cluster is not ready for.
const membershipRetry = 500 * time.Millisecond

// Errors that time cures. The last is that of a member that has not applied its promotion yet.
var premature = []error{
	rpctypes.ErrUnhealthy, rpctypes.ErrMemberLearnerNotReady, rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner),
}

func replaceMemberMode(flags *flag.FlagSet) func(context.Context, *setup) error {
	var o operation
	o.take(flags, 5000, 4<<10)
	return func(ctx context.Context, s *setup) error {
		if err := o.validate(); err != nil {
			return err
		}
		if s.members < 3 {
			return errors.New("--members: a replacement needs at least three")
		}
		var steps stopwatch
		result, err := o.replaceFollower(ctx, s, &steps)
		if err != nil {
			return err
		}
		title := fmt.Sprintf("One of %d members with %d MiB of Secrets is replaced, under the load of %d nodes.",
			s.members, o.storeMiB, o.nodeCount)
		return errors.Join(steps.report(title, result), s.results.write("replace-member", result))
	}
}

// replaceFollower fills the store, replaces a follower under load, and checks the new member's data.
func (o *operation) replaceFollower(ctx context.Context, s *setup, steps *stopwatch) (*outcome, error) {
	t, load, stored, err := o.prepare(ctx, s, server{oursName, s.ours})
	if err != nil {
		return nil, err
	}
	defer t.close()
	c := t.world.cluster
	leader, err := c.Leader(ctx)
	if err != nil {
		return nil, err
	}
	member := c.Members[(leader+1)%len(c.Members)]
	var clients [2]*clientv3.Client
	for at, of := range []*members.Member{c.Members[leader], member} {
		if clients[at], err = c.client(of.URL()); err != nil {
			return nil, err
		}
		defer clients[at].Close()
	}
	admin, replaced := clients[0], clients[1]
	old, err := replaced.Status(ctx, member.URL())
	if err != nil {
		return nil, err
	}
	result, err := o.run(ctx, t, load, func(ctx context.Context) error {
		if err := steps.time("stop and remove", func() error {
			member.Process.Stop()
			return whenReady(ctx, func() error {
				_, err := admin.MemberRemove(ctx, old.Header.MemberId)
				return err
			})
		}); err != nil {
			return err
		}
		if err := steps.time("add, catch up and promote", func() error { return addAgain(ctx, admin, member) }); err != nil {
			return err
		}
		return steps.time("check the new member", func() error {
			return whenReady(ctx, func() error { return stored.check(ctx, replaced) })
		})
	})
	if err != nil {
		return nil, err
	}
	used, err := member.Process.Usage()
	steps.Row("peak RSS of the new member, MiB", figure(mebibytes(used.PeakResident)))
	return result, errors.Join(err, members.SameHashes(ctx, admin, c.Endpoints()))
}

// addAgain starts a removed member without its data, as a learner, and promotes it. It keeps its URLs, so the
// API servers connect to it while it catches up.
func addAgain(ctx context.Context, admin *clientv3.Client, member *members.Member) error {
	if err := os.RemoveAll(member.Argument("--data-dir")); err != nil {
		return err
	}
	var added *clientv3.MemberAddResponse
	if err := whenReady(ctx, func() (err error) {
		added, err = admin.MemberAddAsLearner(ctx, []string{member.PeerURL()})
		return err
	}); err != nil {
		return err
	}
	member.Set("--initial-cluster-state", "existing")
	if err := member.Start(); err != nil {
		return err
	}
	return whenReady(ctx, func() error {
		if !member.Process.Running() {
			return errors.New("the new member has exited")
		}
		_, err := admin.MemberPromote(ctx, added.Member.ID)
		return err
	})
}

// whenReady repeats a call for as long as the cluster rejects it as premature.
func whenReady(ctx context.Context, call func() error) error {
	for {
		err := call()
		if !slices.ContainsFunc(premature, func(known error) bool { return errors.Is(err, known) }) {
			return err
		}
		if late := pause(ctx, membershipRetry); late != nil {
			return errors.Join(late, err)
		}
	}
}
