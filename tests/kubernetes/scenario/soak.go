package main

// The soak test: a rolling upgrade, and then one fault after the other for hours, with all features on.

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
)

const (
	memberCount = 3
	// This member is never restarted after the upgrade, since a restart would hide a leak.
	longLived = 0
	// Shorter than Kubernetes' defaults, so that the store reaches its final size early in the run.
	soakEventTTL, soakCompactionInterval = 5 * time.Minute, time.Minute
)

// soakPlan is the soak test's flags.
type soakPlan struct {
	length, interval, hold time.Duration
	released               string
	seed                   uint64
}

func (p *soakPlan) register() {
	flag.DurationVar(&p.length, "soak", 0, "run the soak test for this long, instead of the scenario")
	flag.DurationVar(&p.interval, "soak-interval", 2*time.Minute, "time from one fault's start to the next one's")
	flag.DurationVar(&p.hold, "soak-hold", 30*time.Second, "how long a fault of the soak test lasts")
	flag.StringVar(&p.released, "upgrade-from", "", "the released `binary` with which the soak test begins")
	flag.Uint64Var(&p.seed, "seed", rand.Uint64N(1e6), "seed of the order of the soak test's faults")
}

// soak is a soak test in progress.
type soak struct {
	*run
	plan   soakPlan
	server string
	files  *soakFiles
	// admin runs the commands of the build under test as root.
	admin members.Tool

	outcomes []faultOutcome
	// samples are those of the member longLived, at equal intervals.
	samples     []resources
	deletedPods int
}

// run prints the report, and returns an error if the test could not be completed or found a violation.
func (p soakPlan) run(ctx context.Context, targets []string, binaries, home string, size sizes) error {
	if len(targets) != 1 || p.released == "" || home == "" {
		return errors.New("-soak needs -upgrade-from, -home and one NAME=SERVER")
	}
	if p.hold >= p.interval {
		return errors.New("-soak-hold must be shorter than -soak-interval")
	}
	name, server, _ := strings.Cut(targets[0], "=")
	files, err := createSoakFiles(home + "/" + name)
	if err != nil {
		return err
	}
	defer files.unmount()
	cluster, err := plane.StartMembers(ctx, p.released, files.home, memberCount, files.configure)
	if err != nil {
		return err
	}
	defer cluster.Stop()
	admin, err := enableFeatures(ctx, cluster, p.released)
	if err != nil {
		return err
	}
	admin.Binary = server
	started, err := plane.Start(ctx, plane.Config{
		Binaries: binaries, Home: files.home, Storage: cluster.Storage(), APIServers: 3, Nodes: size.nodes,
		EventTTL: soakEventTTL, CompactionInterval: soakCompactionInterval,
	})
	if err != nil {
		return err
	}
	defer started.Stop()
	r, err := newRun(name, started, cluster, size, &table{})
	if err != nil {
		return err
	}
	defer r.etcd.Close()
	s := &soak{run: r, plan: p, server: server, files: files, admin: admin}
	return s.complete(ctx)
}

func (s *soak) complete(ctx context.Context) error {
	s.phase = "soak"
	s.say("seed %d", s.plan.seed)
	if err := scaleDeployment(ctx, s.run); err != nil {
		return err
	}
	if err := s.withClients(ctx, func() { s.disrupt(ctx) }); err != nil {
		return err
	}
	s.verify(ctx)
	s.report(os.Stdout)
	if len(s.violations) > 0 {
		return errors.New(strings.Join(s.violations, "\n"))
	}
	return nil
}

// disrupt upgrades the members and injects the faults, under pod churn. It ends early if the cluster does not recover.
func (s *soak) disrupt(ctx context.Context) {
	background, stop := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer stop()
	tasks.Go(func() { s.churn(background) })

	end := time.Now().Add(s.plan.length)
	err := s.observeFault(ctx, "rolling upgrade", func() error { return s.upgrade(ctx) })
	process := s.members.Member(longLived).Process
	dataDir := s.members.Member(longLived).Argument("--data-dir")
	tasks.Go(func() { s.sample(background, process, dataDir) })

	schedule := newFaultSchedule(s.plan.seed)
	for err == nil && ctx.Err() == nil && time.Now().Before(end) {
		err = s.injectNext(ctx, schedule)
	}
	if err != nil && ctx.Err() == nil {
		s.violated("%v", err)
	}
}

// upgrade follows docs/operate/rolling-upgrade.md.
func (s *soak) upgrade(ctx context.Context) error {
	// The released build first serves the whole workload, so that it has written every kind of file.
	pause(ctx, s.plan.hold)
	for member := range memberCount {
		if err := s.awaitCommand(ctx, "upgrade", "check"); err != nil {
			return err
		}
		if err := s.members.Upgrade(ctx, member, s.server); err != nil {
			return err
		}
	}
	return nil
}

func (s *soak) injectNext(ctx context.Context, schedule *faultSchedule) error {
	leader, err := s.members.Leader(ctx)
	if err != nil {
		return err
	}
	fault, member := schedule.next(leader)
	return s.observeFault(ctx, fault.String(), func() error {
		s.say("target %s, leader %s", s.members.Name(member), s.members.Name(leader))
		return fault.inject(ctx, s, member)
	})
}

// faultOutcome is what the probes experienced from the start of a fault until the start of the next one.
type faultOutcome struct {
	name              string
	succeeded, failed int
	longestGap        time.Duration
	// recovery is the time from the end of the fault until the cluster was healthy.
	recovery time.Duration
	// restarts counts those of the controller manager and the scheduler, which exit when they lose their leases.
	restarts int
}

func (s *soak) controllerRestarts() int {
	return s.plane.Restarts("kube-controller-manager") + s.plane.Restarts("kube-scheduler")
}

// observeFault injects a fault, requires the cluster to become healthy by itself, and waits for the rest of the interval.
func (s *soak) observeFault(ctx context.Context, name string, inject func() error) error {
	s.say("%s", name)
	begun, restarts := s.probes.now(), s.controllerRestarts()
	err := inject()
	ended := s.probes.now()
	if err == nil {
		err = s.awaitHealthy(ctx)
	}
	if failed := s.members.Failed(); len(failed) > 0 {
		err = errors.Join(err, errors.New(strings.Join(failed, "; ")))
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	recovery := s.probes.now() - ended
	pause(ctx, begun+s.plan.interval-s.probes.now())
	outcome := faultOutcome{
		name: name, succeeded: s.probes.count(begun), failed: s.failedProbes.count(begun),
		longestGap: s.probes.longestGap(begun, s.probes.now()), recovery: recovery,
		restarts: s.controllerRestarts() - restarts,
	}
	s.outcomes = append(s.outcomes, outcome)
	s.say("%s: %d of %d probes failed; longest write gap %s; healthy after %s", name, outcome.failed,
		outcome.failed+outcome.succeeded, milliseconds(outcome.longestGap), seconds(recovery))
	return nil
}

// awaitHealthy waits until `orrery status` has no warning, except that of the leader changes that the faults cause.
func (s *soak) awaitHealthy(ctx context.Context) error {
	return poll(ctx, func() error {
		// Its exit status would include that warning.
		output, failure := s.admin.Do("status", "--output=json")
		var status struct {
			Findings []struct{ Severity, Code, Message string }
		}
		if err := json.Unmarshal([]byte(output), &status); err != nil {
			return fmt.Errorf("orrery status: %w", errors.Join(failure, err))
		}
		for _, finding := range status.Findings {
			if finding.Severity != "note" && finding.Code != "leader-changes" {
				return fmt.Errorf("orrery status: %s: %s", finding.Code, finding.Message)
			}
		}
		return nil
	})
}

// awaitCommand repeats one of Orrery's commands until it succeeds. Otherwise the error has its last output.
func (s *soak) awaitCommand(ctx context.Context, command string, arguments ...string) error {
	return poll(ctx, func() error {
		if output, err := s.admin.Do(command, arguments...); err != nil {
			return fmt.Errorf("orrery %s %s: %w\n%s", command, strings.Join(arguments, " "), err, output)
		}
		return nil
	})
}

// poll is `eventually` with longer pauses, since a command connects to every member.
func poll(ctx context.Context, check func() error) error {
	return eventually(ctx, patience, func() error {
		err := check()
		if err != nil {
			pause(ctx, time.Second)
		}
		return err
	})
}
