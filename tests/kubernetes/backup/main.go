// Backup loses and damages members' data, brings it back, and prints how that went, as rows of a table of targets.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
	"orrery.invalid/tests/output"
)

// How long a state may take to come by itself.
const patience = 3 * time.Minute

var row = output.PrintFigure

// scene is the programs, how much there is of everything, and the directory of one row.
type scene struct {
	binaries, server, home     string
	losses, mishaps, mib, keys int
}

func main() {
	var s scene
	flag.StringVar(&s.binaries, "binaries", "", "`directory` of Kubernetes' programs")
	flag.StringVar(&s.server, "server", "", "Orrery's `binary`")
	flag.StringVar(&s.home, "home", "", "`directory` that keeps data, logs and pictures; none by default")
	flag.IntVar(&s.losses, "losses", 50, "how often all members are lost")
	flag.IntVar(&s.mishaps, "mishaps", 100, "how often one is damaged")
	flag.IntVar(&s.mib, "mib", 1024, "MiB of data for the row large")
	flag.IntVar(&s.keys, "keys", 1_000_000, "keys for the row page")
	flag.Parse()
	ctx, end := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer end()
	for _, name := range flag.Args() {
		if err := s.measure(ctx, name); err != nil {
			log.Fatalf("%s: %v", name, err)
		}
	}
}

func (s scene) measure(ctx context.Context, name string) error {
	measure, isKnown := map[string]func(scene, context.Context) error{
		"lost": scene.lost, "large": scene.large, "azure": scene.azure, "google": scene.google, "undo": scene.undo, "heal": scene.heal, "page": scene.page,
	}[name]
	if !isKnown {
		return fmt.Errorf("it is none of lost, large, azure, google, undo, heal and page")
	}
	if s.home != "" {
		s.home = filepath.Join(s.home, name)
	}
	home, remove, err := plane.MakeHome(s.home)
	if err != nil {
		return err
	}
	defer remove()
	s.home = home
	return measure(s, ctx)
}

// store is members, and a client of them.
type store struct {
	*members.Cluster
	client *clientv3.Client
}

// prepare is members of which none runs yet.
func (s scene) prepare(name string, size int) (*store, error) {
	home, _, err := plane.MakeHome(filepath.Join(s.home, name))
	if err != nil {
		return nil, err
	}
	c, err := members.Prepare(s.server, home, "http", size)
	if err != nil {
		return nil, err
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: c.Endpoints(), Logger: zap.NewNop(), MaxCallSendMsgSize: 4 << 20})
	return &store{c, client}, err
}

func (s *store) end() {
	s.client.Close()
	s.End()
}

// shipped waits until all that is written can be restored.
func (s *store) shipped(ctx context.Context) error {
	now, err := s.client.Get(ctx, "none")
	if err != nil {
		return err
	}
	return until(ctx, "all is shipped", func() bool { return s.Tool().BackupStatus().Restorable.Revision >= now.Header.Revision })
}

// backupFlags are for members and tools alike; a directory of the scene is taken for "".
func (s scene) backupFlags(url string, more ...string) ([]string, error) {
	if url == "" {
		url = "file://" + filepath.Join(s.home, "backup")
	}
	key, err := members.WriteSecret(s.home, "key")
	return append(more, "--backup-to="+url, "--backup-key-file="+key), err
}

func until(ctx context.Context, what string, holds func() bool) error {
	for end := time.Now().Add(patience); !holds(); time.Sleep(20 * time.Millisecond) {
		if ctx.Err() != nil || time.Now().After(end) {
			return fmt.Errorf("not in time: %s", strings.TrimSpace(what))
		}
	}
	return nil
}
