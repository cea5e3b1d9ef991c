package main

// The soak test's faults, and their order.

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"
)

// faultKind is a fault of one member.
type faultKind struct {
	name string
	// inject returns when the fault has ended and the member runs.
	inject      func(ctx context.Context, s *soak, member int) error
	endsProcess bool
	leaderOnly  bool
}

var faultKinds = []faultKind{
	{name: "killed", endsProcess: true, inject: held(kill, restart)},
	{name: "restarted", endsProcess: true, inject: func(ctx context.Context, s *soak, member int) error {
		return s.members.Upgrade(ctx, member, s.server)
	}},
	{name: "disk lost", endsProcess: true, inject: held(loseDisk, restart)},
	{name: "paused", inject: held(stall, resume)},
	{name: "isolated", inject: held(cutOff, heal)},
	{name: "one link down", leaderOnly: true, inject: held(cutLink, heal)},
	{name: "network slow", inject: held(slowNetwork, heal)},
	{name: "network flapping", inject: flapNetwork},
	{name: "CPU throttled", inject: throttleCPU},
	{name: "disk hung", inject: func(ctx context.Context, s *soak, member int) error {
		return s.alternate(ctx, s.plan.hold, 0, s.files.disks["data-"+s.members.Name(member)].SetFrozen)
	}},
	{name: "disk slow", inject: func(ctx context.Context, s *soak, member int) error {
		disk := s.files.disks["data-"+s.members.Name(member)]
		return s.alternate(ctx, 200*time.Millisecond, 2*time.Millisecond, disk.SetFrozen)
	}},
	{name: "audit disk hung", inject: func(ctx context.Context, s *soak, member int) error {
		return s.alternate(ctx, s.plan.hold, 0, s.files.disks["audit-"+s.members.Name(member)].SetFrozen)
	}},
	{name: "backup store hung", leaderOnly: true, inject: func(ctx context.Context, s *soak, _ int) error {
		return s.alternate(ctx, s.plan.hold, 0, s.files.disks["backup"].SetFrozen)
	}},
}

// held is a fault that lasts for -soak-hold.
func held(begin, end func(context.Context, *run, int) error) func(context.Context, *soak, int) error {
	return func(ctx context.Context, s *soak, member int) error {
		if err := begin(ctx, s.run, member); err != nil {
			return err
		}
		pause(ctx, s.plan.hold)
		return end(ctx, s.run, member)
	}
}

func loseDisk(_ context.Context, r *run, member int) error {
	r.members.Kill(member)
	return r.members.Wipe(member)
}

func cutLink(_ context.Context, r *run, member int) error {
	r.members.Network().CutLink(member, (member+1)%memberCount)
	return nil
}

func slowNetwork(_ context.Context, r *run, member int) error {
	r.members.Network().Slow(member, 100*time.Millisecond)
	return nil
}

func flapNetwork(ctx context.Context, s *soak, member int) error {
	return s.alternate(ctx, 2*time.Second, 2*time.Second, func(isDown bool) error {
		if isDown {
			s.members.Network().CutOff(member)
		} else {
			s.members.Network().Heal(member)
		}
		return nil
	})
}

func throttleCPU(ctx context.Context, s *soak, member int) error {
	process := s.members.Member(member).Process
	return s.alternate(ctx, 190*time.Millisecond, 10*time.Millisecond, func(isStopped bool) error {
		if isStopped {
			process.Send(syscall.SIGSTOP)
		} else {
			process.Send(syscall.SIGCONT)
		}
		return nil
	})
}

// alternate turns a fault on and off for -soak-hold, and leaves it off.
func (s *soak) alternate(ctx context.Context, on, off time.Duration, set func(isOn bool) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.plan.hold)
	defer cancel()
	for ctx.Err() == nil {
		err := set(true)
		pause(ctx, on)
		if err = errors.Join(err, set(false)); err != nil {
			return err
		}
		pause(ctx, off)
	}
	return nil
}

// soakFault is a kind of fault at the leader or at a follower.
type soakFault struct {
	faultKind
	atLeader bool
}

func (f soakFault) String() string {
	if f.atLeader {
		return "leader: " + f.name
	}
	return "follower: " + f.name
}

// faultSchedule draws faults without replacement, so that all occur about equally often.
type faultSchedule struct {
	random  *rand.Rand
	pending []soakFault
}

func newFaultSchedule(seed uint64) *faultSchedule {
	return &faultSchedule{random: rand.New(rand.NewPCG(seed, 0))}
}

// next returns a fault and its member. A fault that would end the process of longLived waits for another leader.
func (f *faultSchedule) next(leader int) (soakFault, int) {
	isPossible := func(fault soakFault) bool { return !fault.endsProcess || !fault.atLeader || leader != longLived }
	if !slices.ContainsFunc(f.pending, isPossible) {
		f.refill()
	}
	at := slices.IndexFunc(f.pending, isPossible)
	fault := f.pending[at]
	f.pending = slices.Delete(f.pending, at, at+1)

	var candidates []int
	for member := range memberCount {
		if (member == leader) == fault.atLeader && (!fault.endsProcess || member != longLived) {
			candidates = append(candidates, member)
		}
	}
	return fault, candidates[f.random.IntN(len(candidates))]
}

func (f *faultSchedule) refill() {
	var all []soakFault
	for _, kind := range faultKinds {
		all = append(all, soakFault{kind, true})
		if !kind.leaderOnly {
			all = append(all, soakFault{kind, false})
		}
	}
	f.random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	f.pending = append(f.pending, all...)
}
