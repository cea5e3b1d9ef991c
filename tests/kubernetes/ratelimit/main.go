// Ratelimit lets one tenant want far more than its budget, and prints what it and the others get, as rows of a
// table of targets. It also compares the CPU time of builds and of security features.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
	"orrery.invalid/tests/output"
)

var row = output.PrintFigure

// options are the programs, and for how long each figure is measured.
type options struct {
	binaries, server, before, etcd, home string
	time                                 time.Duration
	seed                                 uint64
	// configure changes each member before it starts.
	configure []func(*members.Member)
}

// store is three members with mutual TLS. Tenants are told apart by their certificates.
type store struct {
	options
	*members.Cluster
	authority *members.Authority
	tool      members.Tool
}

func main() {
	if len(os.Args) == 2 && os.Args[1] == asNoisy {
		serveNoisy()
		return
	}
	var o options
	flag.StringVar(&o.binaries, "binaries", "", "`directory` of Kubernetes' programs")
	flag.StringVar(&o.server, "server", "", "Orrery's `binary`")
	flag.StringVar(&o.before, "before", "", "`binary` of an earlier build, for the row cost")
	flag.StringVar(&o.etcd, "etcd", "", "etcd's `binary`")
	flag.StringVar(&o.home, "home", "", "`directory` that keeps data and logs; none by default")
	flag.DurationVar(&o.time, "time", time.Minute, "how long the noise lasts, and each build is loaded")
	flag.Uint64Var(&o.seed, "seed", 1, "of the random requests of the row prices")
	flag.Parse()
	ctx, end := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer end()
	for _, name := range flag.Args() {
		var err error
		switch name {
		case "tenants":
			err = errors.Join(o.with(ctx, o.server, "orrery", measureTenants), o.with(ctx, o.etcd, "etcd", measureEtcd))
		case "api-server":
			err = o.with(ctx, o.server, name, measureAPIServer)
		case "prices":
			err = o.with(ctx, o.server, name, measurePrices)
		case "cost":
			err = o.measureCost(ctx)
		default:
			err = o.measureSecurity(ctx, name)
		}
		if err != nil {
			log.Fatalf("%s: %v", name, err)
		}
	}
}

// with measures at a new store.
func (o options) with(ctx context.Context, binary, name string, measure func(context.Context, *store) error) error {
	if o.home != "" {
		o.home += "/" + name
	}
	home, remove, err := plane.MakeHome(o.home)
	if err != nil {
		return err
	}
	defer remove()
	o.home = home
	s := &store{options: o}
	if s.authority, err = members.NewAuthority(filepath.Join(home, "store-certificates")); err != nil {
		return err
	}
	admin, err := s.authority.Issue("root")
	if err != nil {
		return err
	}
	if s.Cluster, err = s.authority.StartCluster(binary, filepath.Join(home, "store"), 3, admin, o.configure...); err != nil {
		return err
	}
	defer s.End()
	s.tool = members.Tool{Binary: o.server, Flags: []string{
		"--endpoints=" + strings.Join(s.Endpoints(), ","),
		"--cacert=" + s.authority.Bundle(), "--cert=" + admin.Certificate, "--key=" + admin.Key,
	}}
	return measure(ctx, s)
}

// Access is all that a client needs, also in another process.
type Access struct {
	Endpoints []string
	Bundle    string
	Shown     members.Pair
}

func (s *store) access(name string) (Access, error) {
	shown, err := s.authority.Issue(name)
	return Access{s.Endpoints(), s.authority.Bundle(), shown}, err
}

// client has one connection to each member.
func (a Access) client() (*clientv3.Client, error) {
	shown, err := transport.TLSInfo{CertFile: a.Shown.Certificate, KeyFile: a.Shown.Key, TrustedCAFile: a.Bundle}.ClientConfig()
	if err != nil {
		return nil, err
	}
	return clientv3.New(clientv3.Config{Endpoints: a.Endpoints, TLS: shown, Logger: zap.NewNop()})
}

func (s *store) client(name string) (*clientv3.Client, error) {
	access, err := s.access(name)
	if err != nil {
		return nil, err
	}
	return access.client()
}

// third is a third of what the budgets should add up to.
func (s *store) third() (int, error) {
	var found struct{ RequestUnits, Budgets int }
	err := s.tool.ThroughputAs(&found, "calibrate")
	log.Printf("calibrated: %d request units a second", found.RequestUnits)
	return found.Budgets / 3 / 200 * 200, err
}

// give sets the budget of a certificate's container.
func (s *store) give(name string, budget int) error {
	_, err := s.tool.Throughput(fmt.Sprintf("set -n %s --certificates %[1]s --throughput %d", name, budget))
	return err
}
