// Migration moves a real control plane from etcd to Orrery and back, and prints what its clients have noticed, as rows
// of a table of targets.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"syscall"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/output"
)

// options are the programs, and how much there is of everything.
type options struct {
	binaries, server, etcd, home string
	nodes, rate, switches, kills int
	copyMiB                      int
}

func main() {
	var o options
	flag.StringVar(&o.binaries, "binaries", "", "`directory` of Kubernetes' programs")
	flag.StringVar(&o.server, "server", "", "Orrery's `binary`")
	flag.StringVar(&o.etcd, "etcd", "", "etcd's `binary`")
	flag.StringVar(&o.home, "home", "", "`directory` that keeps data and logs; none by default")
	flag.IntVar(&o.nodes, "nodes", 500, "fake nodes")
	flag.IntVar(&o.rate, "rate", 500, "writes a second, the nodes' heartbeats among them")
	flag.IntVar(&o.switches, "switches", 10, "cutovers, and as many rollbacks")
	flag.IntVar(&o.kills, "kills", 50, "members that are killed in a switch")
	flag.IntVar(&o.copyMiB, "copy", 1024, "MiB of data for the row copy")
	flag.Parse()
	ctx, end := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer end()
	if err := measure(ctx, o, flag.Args()); err != nil {
		log.Fatal(err)
	}
}

func measure(ctx context.Context, o options, rows []string) error {
	for _, name := range rows {
		measure, isKnown := map[string]func(context.Context, *sides) error{
			"switch": measureSwitches, "whole": measureWhole, "kills": measureKills, "copy": measureCopy, "prefix": measurePrefix,
		}[name]
		if !isKnown {
			return fmt.Errorf("%s is none of switch, whole, kills, copy and prefix", name)
		}
		if err := inNewSides(ctx, o, name, measure); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func inNewSides(ctx context.Context, o options, name string, measure func(context.Context, *sides) error) error {
	if o.home != "" {
		o.home += "/" + name
	}
	home, remove, err := plane.MakeHome(o.home)
	if err != nil {
		return err
	}
	defer remove()
	o.home = home
	s := &sides{options: o, isFrugal: name == "switch"}
	// Programs in Go that share the cores do a third more if they collect seldom and do not spin.
	if s.isFrugal {
		debug.SetGCPercent(500)
		runtime.GOMAXPROCS(1)
		if err := errors.Join(os.Setenv("GOGC", "500"), os.Setenv("GOMAXPROCS", "1")); err != nil {
			return err
		}
	}
	defer s.end()
	if err := s.start(); err != nil {
		return err
	}
	return measure(ctx, s)
}

var row = output.PrintFigure
