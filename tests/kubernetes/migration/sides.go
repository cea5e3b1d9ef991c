package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/members"
)

// How long a state may take to come by itself.
const patience = 3 * time.Minute

// sides are three members of etcd and three of Orrery, all with certificates of one authority.
type sides struct {
	options
	old, ours *members.Cluster
	authority *members.Authority
	client    members.Pair
	tool      members.Tool
	// Of the keys that are moved; none for all.
	prefix string
	// Whether all must spare the cores, to reach the rate. Orrery then has one member.
	isFrugal bool
}

func (s *sides) start() (err error) {
	if s.authority, err = members.NewAuthority(filepath.Join(s.home, "store-certificates")); err != nil {
		return err
	}
	if s.client, err = s.authority.Issue("kube-apiserver-etcd-client"); err != nil {
		return err
	}
	if s.old, err = s.authority.StartCluster(s.etcd, filepath.Join(s.home, "etcd"), 3, s.client); err != nil {
		return err
	}
	size := 3
	if s.isFrugal {
		size = 1
	}
	if s.ours, err = s.authority.StartCluster(s.server, filepath.Join(s.home, "orrery"), size, s.client); err != nil {
		return err
	}
	s.tool = members.Tool{Binary: s.server, Flags: []string{
		"--name=etcd", "--endpoints=" + strings.Join(s.ours.Endpoints(), ","), "--dial-timeout=10s",
		"--cacert=" + s.authority.Bundle(), "--cert=" + s.client.Certificate, "--key=" + s.client.Key,
	}}
	return nil
}

// preferEtcd keeps each of etcd's steps from waiting for the API server, as machines of its own would. It needs root.
func (s *sides) preferEtcd() (err error) {
	for _, m := range s.old.Members {
		// For the group, since each thread has a priority of its own.
		err = cmp.Or(err, syscall.Setpriority(syscall.PRIO_PGRP, m.Process.Command.Process.Pid, -8))
	}
	return err
}

func (s *sides) end() {
	for _, c := range []*members.Cluster{s.ours, s.old} {
		if c != nil {
			c.End()
		}
	}
}

func connectTo(c *members.Cluster) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: c.Endpoints(), TLS: c.TLS, Logger: zap.NewNop()})
}

// standBy returns the first report.
func (s *sides) standBy() (members.Report, error) {
	order := []string{
		"connect", "--standby", "--source-endpoints=" + strings.Join(s.old.Endpoints(), ","),
		"--source-cacert=" + s.authority.Bundle(), "--source-cert=" + s.client.Certificate, "--source-key=" + s.client.Key,
	}
	if s.prefix != "" {
		order = append(order, "--prefix="+s.prefix)
	}
	return s.tool.Report(order...)
}

// untilCompared waits until Orrery has found the hashes equal at a revision, or later.
func (s *sides) untilCompared(ctx context.Context, revision int64) error {
	return until(ctx, func() error {
		report, err := s.tool.Report("show")
		if err == nil && report.Standby.ComparedRevision < revision {
			err = fmt.Errorf("not compared at %d: %+v", revision, report.Standby)
		}
		return err
	})
}

// until tries again and again, and returns the last error if it takes too long.
func until(ctx context.Context, try func() error) error {
	for end := time.Now().Add(patience); ; time.Sleep(200 * time.Millisecond) {
		if err := try(); err == nil || ctx.Err() != nil || time.Now().After(end) {
			return err
		}
	}
}

// differences asks both sides for HashKV at 100 random revisions after one, and for leases and users.
func (s *sides) differences(ctx context.Context, after int64) (int, error) {
	var clients []*clientv3.Client
	for _, c := range []*members.Cluster{s.old, s.ours} {
		client, err := connectTo(c)
		if err != nil {
			return 0, err
		}
		defer client.Close()
		clients = append(clients, client)
	}
	newest, err := clients[0].Get(ctx, "none")
	if err != nil {
		return 0, err
	}
	differences := 0
	// An API server grants a lease every ten seconds, which may come between the two answers.
	differ := func(ask func(*clientv3.Client) (string, error)) {
		for range 3 {
			old, oldErr := ask(clients[0])
			ours, ourErr := ask(clients[1])
			if errors.Join(oldErr, ourErr) == nil && old == ours {
				return
			}
		}
		differences++
	}
	for range 100 {
		revision := after + 1 + rand.Int64N(newest.Header.Revision-after)
		differ(func(c *clientv3.Client) (string, error) {
			hash, err := c.HashKV(ctx, c.Endpoints()[0], revision)
			if err != nil {
				return "", err
			}
			return fmt.Sprint(hash.Hash), nil
		})
	}
	differ(func(c *clientv3.Client) (string, error) {
		leases, err := c.Leases(ctx)
		if err != nil {
			return "", err
		}
		users, err := c.UserList(ctx)
		if err != nil {
			return "", err
		}
		slices.SortFunc(leases.Leases, func(a, b clientv3.LeaseStatus) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
		return fmt.Sprint(leases.Leases, users.Users), nil
	})
	return differences, nil
}
