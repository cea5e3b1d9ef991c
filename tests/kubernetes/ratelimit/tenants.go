package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"time"

	"orrery.invalid/tests/members"
)

// Rounds of short runs that are compared.
const turns = 15

// inTurns prints what the noise does to the p99 of the others, against a tenant that is idle and one that keeps to
// its budget: the medians of several short runs, since one stall of the machine decides the p99 of a single run.
//
// It logs the same for the least that any order of admission could cost them: as many puts as half the budget buys,
// inside their own, without a request or a round of Raft more, and without lists.
func (c *scene) inTurns(ctx context.Context, r run, budget int) {
	p99 := func(r run) time.Duration {
		took, _ := c.others(ctx, r)
		return members.P99(took)
	}
	ridden := r
	ridden.riders = int(math.Round(float64(budget) / 2 / putUnits / float64(r.rate)))
	var toIdle, toWithin, least []float64
	for range turns {
		spending := c.noisy.Go("Noisy.Spend", Spending{budget, r.lasting}, nil, nil)
		within := p99(r)
		c.count((<-spending.Done).Error)
		end := c.noise()
		beside := p99(r)
		end()
		idle, inside := p99(r), p99(ridden)
		log.Printf("p99 of the others at %d: %v within its budget, %v beside the noise, %v if it is idle, %v with its puts inside",
			r.rate, within, beside, idle, inside)
		toIdle, toWithin = append(toIdle, beside.Seconds()/idle.Seconds()), append(toWithin, beside.Seconds()/within.Seconds())
		least = append(least, inside.Seconds()/idle.Seconds())
	}
	title := fmt.Sprintf("other tenants' p99 at %d requests/s, relative to ", r.rate)
	log.Printf("%san idle third: %.2f x", title, members.Median(toIdle))
	row(title+"no overload", members.Median(toWithin), "<=", 1.25, "x")
	log.Printf("%san idle third, with its puts inside theirs: %.2f x", title, members.Median(least))
}

func measureTenants(ctx context.Context, s *store) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	defer spareTheCores()()
	budget, err := s.third()
	c, unready := newScene(ctx, s)
	if err = errors.Join(err, unready, s.give("one", budget), s.give("two", budget)); err != nil {
		return err
	}
	// Only now, or it would have idle time to spend.
	found := c.compared(ctx, s.time, func() { err = s.give("noisy", budget) })
	log.Printf("p99 of the others: %v if it is idle, %v beside the noise", found.quiet, found.noisy)
	row("noisy tenant: consumption as a share of its budget", 100*found.rate/float64(budget), ">=", 95, "%")
	row("noisy tenant: deviation from its budget", math.Abs(100*found.rate/float64(budget)-100), "<=", 5, "%")
	row("slowest admin get or delete during the overload", found.admin.Milliseconds(), "<", 100, "ms")

	// An autoscale budget saves nothing up in the rounds in which it is idle.
	_, unscaled := s.tool.Throughput(fmt.Sprint("set -n noisy --max-throughput ", (budget+999)/1000*1000))
	if err = errors.Join(err, unscaled); err != nil {
		return err
	}
	for _, rate := range []int{lightRate, busyRate} {
		c.inTurns(ctx, run{rate: rate, lasting: s.time / turns}, budget)
	}

	_, unremoved := s.tool.Throughput("set -n noisy --remove")
	if err = errors.Join(unremoved, s.give("noisy", budget/2)); err != nil {
		return err
	}
	end := c.noise()
	defer end()
	var longest time.Duration
	for _, next := range []int{budget, budget / 2, budget, budget / 2} {
		time.Sleep(3 * time.Second)
		begun := time.Now()
		if err := s.give("noisy", next); err != nil {
			return err
		}
		// In force at the end of the first quarter of a second that is nearer to the new budget than to the old.
		for isLow := next < budget; time.Since(begun) < 10*time.Second; {
			if rate := c.rate(func() { time.Sleep(250 * time.Millisecond) }); rate < 0.75*float64(budget) == isLow {
				break
			}
		}
		longest = max(longest, time.Since(begun))
	}
	row("budget doubled or halved: time to take effect", longest, "<", 1, "s")
	row("failed requests, all tenants", c.allFailed(), "<=", 0, "")
	return nil
}

// measureEtcd shows the same scene at a store without budgets.
func measureEtcd(ctx context.Context, s *store) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	defer spareTheCores()()
	c, err := newScene(ctx, s)
	if err == nil {
		found := c.compared(ctx, s.time/3, func() {})
		log.Printf("etcd: p99 of the others %v if it is idle, %v beside the noise; an admin waited %v; %d requests failed",
			found.quiet, found.noisy, found.admin, c.allFailed())
	}
	return err
}
