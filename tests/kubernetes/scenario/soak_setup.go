package main

// The soak test's disks, keys and cluster settings.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
)

const (
	// Each disk is sparse, and has room for a million files. The backup has up to four objects per second.
	soakDiskMiB = 16 << 10
	// The common name in the API servers' certificate.
	apiServerUser = "kube-apiserver-etcd-client"
	// The API servers' budget, in request units per second: more than their average use, and less than their peaks.
	apiServerBudget = "4000"
)

// soakFiles are the disks and keys of a soak test.
type soakFiles struct {
	home                            string
	masterKey, backupKey, joinToken string
	// By name: "backup", and "data-MEMBER" and "audit-MEMBER" for each member.
	disks map[string]*members.Disk
}

func createSoakFiles(home string) (*soakFiles, error) {
	f := &soakFiles{
		home: home, masterKey: filepath.Join(home, "master.key"), backupKey: filepath.Join(home, "backup.key"),
		joinToken: filepath.Join(home, "join.token"),
		disks:     map[string]*members.Disk{},
	}
	if err := errors.Join(os.MkdirAll(home, 0o700), writeKey(f.masterKey), writeKey(f.backupKey), writeKey(f.joinToken)); err != nil {
		return nil, err
	}
	injector, err := members.StartInjector()
	if err != nil {
		return nil, err
	}
	names := []string{"backup"}
	for member := range memberCount {
		names = append(names, fmt.Sprint("data-m", member), fmt.Sprint("audit-m", member))
	}
	for _, name := range names {
		disk, err := injector.MountDisk(filepath.Join(home, "disk-"+name), soakDiskMiB)
		if err != nil {
			f.unmount()
			return nil, err
		}
		f.disks[name] = disk
	}
	return f, nil
}

func writeKey(file string) error {
	return os.WriteFile(file, []byte(members.NewSecret()+"\n"), 0o600)
}

func (f *soakFiles) unmount() {
	for _, disk := range f.disks {
		note(disk.Unmount())
	}
}

func (f *soakFiles) backupURL() string { return "file://" + f.disks["backup"].Dir() + "/backup" }

func (f *soakFiles) configure(m *members.Member) {
	m.Set("--data-dir", f.disks["data-"+m.Name].Dir()+"/data")
	m.Set("--encryption-key-file", f.masterKey)
	m.Set("--join-token-file", f.joinToken)
	m.Set("--audit-log-dir", f.disks["audit-"+m.Name].Dir()+"/audit")
	// Every acknowledged write is looked up in the logs at the end.
	m.Set("--audit-log-bytes", "0")
	m.Set("--backup-to", f.backupURL())
	m.Set("--backup-key-file", f.backupKey)
	m.Set("--backup-trial-interval", "10m")
}

// enableFeatures turns on what is set for the whole cluster. It returns the binary's commands, connected as root.
func enableFeatures(ctx context.Context, cluster *plane.Members, binary string) (members.Tool, error) {
	root, err := cluster.Authority.Issue("root")
	if err != nil {
		return members.Tool{}, err
	}
	admin := members.Tool{Binary: binary, Flags: []string{
		"--endpoints=" + strings.Join(cluster.Endpoints(), ","), "--cacert=" + cluster.Authority.Bundle(),
		"--cert=" + root.Certificate, "--key=" + root.Key,
	}}
	if err := enableAuthentication(ctx, cluster); err != nil {
		return admin, fmt.Errorf("enabling authentication: %w", err)
	}
	for _, command := range [][]string{
		{"audit", "enable", "--reads=/registry/secrets/"},
		{"rate-limit", "set", "--tenant=kubernetes", "--users=" + apiServerUser, "--throughput=" + apiServerBudget},
		{"rate-limit", "set", "--limit=/registry/events/", "--max-keys=100000"},
	} {
		if _, err := admin.Do(command[0], command[1:]...); err != nil {
			return admin, fmt.Errorf("orrery %s: %w", strings.Join(command, " "), err)
		}
	}
	return admin, nil
}

// enableAuthentication gives the role root to the API servers too, because they compact.
func enableAuthentication(ctx context.Context, cluster *plane.Members) error {
	client, err := cluster.Connect()
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if _, err := client.RoleAdd(ctx, "root"); err != nil {
		return err
	}
	for _, user := range []string{"root", apiServerUser} {
		if _, err := client.UserAddWithOptions(ctx, user, "", &clientv3.UserAddOptions{NoPassword: true}); err != nil {
			return err
		}
		if _, err := client.UserGrantRole(ctx, user, "root"); err != nil {
			return err
		}
	}
	_, err = client.AuthEnable(ctx)
	return err
}
