package recovery

// The processes of a run, and calls to them.

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/members"
	"orrery.invalid/tests/objects"
)

// patience is longer than anything takes on a busy machine.
const patience = 60 * time.Second

// firstPassword is root's at the start, and so that of the connection.
const firstPassword = "password-of-the-source"

// stage is what the cluster is to the etcd.
type stage int

const (
	following stage = iota
	moved
	alone
)

type world struct {
	random     *rand.Rand
	dir        string
	failpoints string
	trace      []string
	cleanups   []func()

	cluster *members.Cluster
	// stores are the members that hold keys; asked is the one that clients and tools use.
	stores    []*members.Member
	asked     *members.Member
	peerLinks map[*members.Member]*members.Relay
	target    *objects.Store
	backup    []string

	etcd     *members.Member
	etcdLink *members.Relay
	stage    stage

	past     []version
	password string
	// serial makes values and names unique.
	serial int
	// kept is the first version that the backup must have, and shipped the last that it is known to have.
	kept, shipped int

	// puts must each have a line in the audit log. Only a replaced member's own log may have gaps.
	puts     []acknowledgedPut
	replaced map[*members.Member]bool
}

type acknowledgedPut struct {
	key      string
	revision int64
}

func newWorld(seed int, failpoints string) *world {
	return &world{
		random: rand.New(rand.NewPCG(uint64(seed), 0)), dir: must(os.MkdirTemp("", "orrery-recovery-")),
		failpoints: failpoints, password: firstPassword, peerLinks: map[*members.Member]*members.Relay{},
		replaced: map[*members.Member]bool{},
	}
}

func (w *world) close(keepsFiles bool) {
	if keepsFiles && w.cluster != nil {
		for _, m := range w.cluster.Members {
			saveStacks(m)
		}
	}
	for _, cleanup := range slices.Backward(w.cleanups) {
		cleanup()
	}
	if keepsFiles {
		for _, data := range must(filepath.Glob(w.dir + "/*/*.data")) {
			check(os.RemoveAll(data))
		}
		w.note("logs are in %s", w.dir)
	} else {
		check(os.RemoveAll(w.dir))
	}
}

// saveStacks writes the stacks of a member's threads beside its log, if gdb is installed: a member that hangs logs nothing.
func saveStacks(m *members.Member) {
	if m.Process == nil || !m.Process.Running() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	gdb := exec.CommandContext(ctx, "gdb", "-batch", "-readnever", "-iex", "set debuginfod enabled off",
		"-ex", "thread apply all bt", "-p", fmt.Sprint(m.Process.Command.Process.Pid))
	if stacks, err := gdb.Output(); err == nil {
		check(os.WriteFile(m.Log+".stacks", stacks, 0o600))
	}
}

func (w *world) note(format string, values ...any) {
	w.trace = append(w.trace, time.Now().UTC().Format("15:04:05.000 ")+fmt.Sprintf(format, values...))
}

func pick[T any](w *world, all ...T) T { return all[w.random.Uint64()%uint64(len(all))] }

func (w *world) coin() bool { return pick(w, true, false) }

func (w *world) next() int { w.serial++; return w.serial }

// prepare is a cluster that does not run yet; the variable names its binary.
func (w *world) prepare(variable, name string, size int) *members.Cluster {
	c := must(members.Prepare(os.Getenv(variable), must(os.MkdirTemp(w.dir, name)), "http", size))
	w.cleanups = append(w.cleanups, c.End)
	for _, m := range c.Members {
		m.Set("--bcrypt-cost", "4")
	}
	return c
}

func (w *world) start() {
	w.target = must(objects.Start())
	w.cleanups = append(w.cleanups, w.target.Close)
	w.backup = []string{"--backup-to=s3://" + objects.Bucket + "/prod", must(w.target.Flag(w.dir)),
		"--backup-key-file=" + must(members.WriteSecret(w.dir, "key"))}
	w.startSource()
	w.startCluster()
	w.succeed("rate-limit", "set", "-n", "app", "--prefixes=/app/", "--throughput=100000")
	w.succeed("audit", "enable", "--reads=/app/")
	w.connect()
	w.record(func(state) {})
	w.past = w.past[len(w.past)-1:]
	w.writeSome()
	w.untilShipped()
	w.kept = w.shipped
}

func (w *world) startCluster() {
	w.cluster = w.prepare("ORRERY_BIN", "cluster", 3)
	witness := w.random.IntN(6)
	var founders []string
	for at, m := range w.cluster.Members {
		w.peerLinks[m] = w.startLink(m.Peer.Address())
		founders = append(founders, m.Name+"=http://"+w.peerLinks[m].Address())
		m.Set("--initial-advertise-peer-urls", "http://"+w.peerLinks[m].Address())
		m.Audit()
		w.setClock(m, 0)
		m.Environment = []string{"LD_PRELOAD=" + os.Getenv("CLOCK_SHIM"), "ORRERY_CLOCK_OFFSET=" + clockFile(m), "FAILPOINTS=" + w.failpoints}
		if at == witness {
			w.note("%s is a witness", m.Name)
			m.Set("--role", "witness")
		} else {
			w.stores = append(w.stores, m)
		}
	}
	for _, m := range w.cluster.Members {
		m.Set("--initial-cluster", strings.Join(founders, ","))
	}
	w.asked = pick(w, w.stores...)
	rebuild := filepath.Join(w.dir, "rebuild")
	check(os.WriteFile(rebuild, []byte("#!/bin/sh\ntouch \"$0.ran\"\n"), 0o700))
	check(w.cluster.Start(slices.Concat(w.backup, []string{
		"--backup-checkpoint-bytes=65536", "--backup-trial-interval=3s", "--rebuild-source-with=" + rebuild,
		"--join-token-file=" + must(members.WriteSecret(w.dir, "token")), "--join-replace-interval=1s",
		"--encryption-key-file=" + must(members.WriteSecret(w.dir, "master")),
	})...))
}

// restart kills a member if it runs, and starts it. Its earlier log is kept.
func (w *world) restart(m *members.Member) {
	m.Kill()
	// There is none before the first start.
	_ = os.Rename(m.Log, fmt.Sprint(m.Log, ".", time.Now().UnixMilli()))
	check(m.Start())
	check(m.Ready())
}

func (w *world) endpoint() string { return w.asked.URL() }

func (w *world) leader() *members.Member {
	var leader *members.Member
	w.until("a leader", func() bool {
		for _, m := range w.stores {
			if m.Process != nil && m.Process.Running() {
				_ = try(m.URL(), w.password, func(ctx context.Context, c *clientv3.Client) {
					if status := must(c.Status(ctx, m.URL())); status.Leader == status.Header.MemberId {
						leader = m
					}
				})
			}
		}
		return leader != nil
	})
	return leader
}

// within says whether a condition comes true in time.
func within(limit time.Duration, holds func() bool) bool {
	for end := time.Now().Add(limit); !holds(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			return false
		}
	}
	return true
}

func (w *world) until(what string, holds func() bool) {
	if !within(patience, holds) {
		panic("timed out waiting for " + what)
	}
}

// try makes calls as root, and returns the error that they panic with.
func try(url, password string, calls func(context.Context, *clientv3.Client)) (err error) {
	defer func() {
		if failure := recover(); failure != nil {
			var isError bool
			if err, isError = failure.(error); !isError {
				panic(failure)
			}
		}
	}()
	ctx, cancel := context.WithTimeout(context.Background(), patience/3)
	defer cancel()
	client := must(clientv3.New(clientv3.Config{
		Endpoints: []string{url}, Username: "root", Password: password, Context: ctx, Logger: zap.NewNop(),
	}))
	defer client.Close()
	calls(ctx, client)
	return nil
}

// call repeats calls until they succeed, so they must be idempotent.
func (w *world) call(url func() string, calls func(context.Context, *clientv3.Client)) {
	var err error
	within(patience, func() bool { err = try(url(), w.password, calls); return err == nil })
	check(err)
}

// tool runs a command, and returns all that it prints. It may fail, with a cause.
func (w *world) tool(arguments ...string) (string, bool) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*patience)
	defer cancel()
	command := exec.CommandContext(ctx, os.Getenv("ORRERY_BIN"), arguments...)
	command.Env = append(os.Environ(), "FAILPOINTS="+w.failpoints, "TMPDIR="+w.dir)
	output, err := command.CombinedOutput()
	if err != nil && !strings.Contains(string(output), "Error: ") {
		violated("%v ends with %v and no cause: %s", arguments, err, output)
	}
	if left := must(filepath.Glob(w.dir + "/orrery-*")); len(left) > 0 {
		violated("%v leaves %v", arguments, left)
	}
	return string(output), err == nil
}

// order is a command that talks to the cluster.
func (w *world) order(arguments ...string) (string, bool) {
	arguments = append(slices.Clone(arguments), "--endpoints="+w.endpoint())
	if output, ok := w.tool(append(arguments, "--user=root:"+w.password)...); !strings.Contains(output, "authentication is not enabled") {
		return output, ok
	}
	return w.tool(arguments...)
}

// succeed repeats an order that nothing should prevent.
func (w *world) succeed(arguments ...string) (output string) {
	if !within(patience, func() (ok bool) { output, ok = w.order(arguments...); return ok }) {
		violated("%v keeps failing: %s", arguments, output)
	}
	return output
}

// report reads the JSON that an order prints, whether or not it fails afterwards.
func report[T any](w *world, arguments ...string) (parsed T, ok bool) {
	output, ok := w.order(append(arguments, "--output=json")...)
	err := json.NewDecoder(strings.NewReader(output)).Decode(&parsed)
	return parsed, ok && err == nil
}

// startLink starts a relay that stops with the world.
func (w *world) startLink(to string) *members.Relay {
	relay := must(members.StartRelay(to, members.RelayOptions{}))
	w.cleanups = append(w.cleanups, relay.Close)
	return relay
}
