package interop

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// killRun is an encrypted cluster with a backup, whose members are killed while a client writes.
type killRun struct {
	encrypted
	// generation is part of the names and values that are written.
	generation   atomic.Int64
	acknowledged sync.Map
	// kills counts, by activity, the kills that interrupted it.
	kills  map[string]int
	random *mathrand.Rand
}

// TestNoKillLosesAWriteOrLeavesPlaintext makes ENCRYPTION_KILLS kills; by default, one in each activity.
func TestNoKillLosesAWriteOrLeavesPlaintext(t *testing.T) {
	t.Parallel()
	r := &killRun{kills: map[string]int{}, random: newRandom(t, 8)}
	r.encrypted = prepareEncrypted(t, 3)
	check(t, r.Start("--backup-to=file://"+t.TempDir(), "--backup-key-file="+must(members.WriteSecret(t.TempDir(), "key")),
		"--backup-trial-interval=2s", "--snapshot-count=100", "--snapshot-catchup-entries=1"))
	client := newClient(t, r.Endpoints()...)
	for range 20 {
		r.put(client, 100_000)
	}
	// Every member has a table file from the start.
	for _, endpoint := range r.Endpoints() {
		must(newClient(t, endpoint).Get(deadline(t), "applied"))
		must(client.Defragment(deadline(t), endpoint))
	}
	ctx, stop := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	writer.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			r.put(client, 200)
		}
	})
	defer writer.Wait()
	defer stop()

	wanted, _ := strconv.Atoi(os.Getenv("ENCRYPTION_KILLS"))
	activities := []func(*members.Member){r.killDuringConversions, r.killDuringRotation, r.killDuringTransfer, r.killDuringExport, r.killDuringRestoreTest}
	for round, total := 0, 0; len(r.kills) < 6 || total < wanted; round++ {
		expect(t, fmt.Sprint("kills interrupt every activity: ", r.kills), round < 50+2*wanted, true)
		activities[round%len(activities)](r.Members[r.random.IntN(3)])
		total = 0
		for _, count := range r.kills {
			total += count
		}
	}
	stop()
	writer.Wait()
	r.settle("encrypted")
	for _, m := range r.Members {
		r.expectAcknowledged(m)
		r.expectNone(m, planted)
	}
	fmt.Println("kills:", r.kills)
}

func (r *killRun) put(client *clientv3.Client, size int) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	marker, random := fmt.Sprintf("%s%d-", planted, r.generation.Load()), make([]byte, size)
	must(rand.Read(random))
	key, value := marker+rand.Text(), marker+string(random)
	if _, err := client.Put(ctx, key, value); err == nil {
		r.acknowledged.Store(key, value)
	}
}

func (r *killRun) expectAcknowledged(m *members.Member) {
	stored := map[string]string{}
	for _, kv := range must(newClient(r.t, m.URL()).Get(deadline(r.t), planted, clientv3.WithPrefix())).Kvs {
		stored[string(kv.Key)] = string(kv.Value)
	}
	for key, value := range r.acknowledged.Range {
		expect(r.t, fmt.Sprint(m.Name, " has ", key), stored[key.(string)] == value, true)
	}
}

// killDuring kills a member soon after it has begun an activity, requires that no file has the text, and starts it
// again. The kill counts if the activity had not ended.
func (r *killRun) killDuring(m *members.Member, activity, text string, within time.Duration, isActive func() bool) {
	for end := time.Now().Add(10 * time.Second); !isActive() && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
	time.Sleep(time.Duration(r.random.Int64N(int64(within))))
	m.Process.Send(syscall.SIGSTOP)
	if isActive() {
		r.kills[activity]++
	}
	if text != "" {
		r.expectNone(m, text)
	}
	m.Kill()
	check(r.t, m.Start())
	check(r.t, m.Ready())
}

// keyList is the content of keys.json.
type keyList struct {
	Active       *string
	HasPlaintext bool `json:"has_plaintext"`
	Keys         []any
}

func keysOf(m *members.Member) (list keyList) {
	// The list is empty if there is no file.
	text, _ := os.ReadFile(filepath.Join(m.Argument("--data-dir"), "member/keys.json"))
	_ = json.Unmarshal(text, &list)
	return list
}

func matches(m *members.Member, pattern string) int {
	return len(must(filepath.Glob(filepath.Join(m.Argument("--data-dir"), pattern))))
}

func (r *killRun) killDuringConversions(m *members.Member) {
	m.Kill()
	m.Set("--encrypt-with", "none")
	check(r.t, m.Start())
	r.killDuring(m, "decryption", "", 600*time.Millisecond, func() bool { list := keysOf(m); return list.Active == nil && len(list.Keys) > 0 })
	// In other rounds, the member turns back halfway.
	if r.kills["encryption"] == 0 || r.random.IntN(2) == 0 {
		r.wait()
		found := strings.Join(must(m.FilesWith(planted)), " ")
		contains(r.t, found, ".sst", ".log")
	}
	m.Kill()
	m.Set("--encrypt-with", "auto")
	// Only what is written from now on must never be plaintext.
	marker := fmt.Sprintf("%s%d-", planted, r.generation.Add(1))
	check(r.t, m.Start())
	r.killDuring(m, "encryption", marker, 600*time.Millisecond, func() bool { list := keysOf(m); return list.Active != nil && list.HasPlaintext })
	r.settle("encrypted")
	r.expectNone(m, planted)
}

func (r *killRun) killDuringRotation(m *members.Member) {
	check(r.t, members.PrependKey(r.keyFile))
	var rotation sync.WaitGroup
	// It fails if the member is killed first.
	rotation.Go(func() { _, _ = r.Encryption("rotate", "--no-wait") })
	r.killDuring(m, "rotation", planted, 200*time.Millisecond, func() bool { return len(keysOf(m).Keys) > 1 })
	rotation.Wait()
}

func (r *killRun) killDuringTransfer(m *members.Member) {
	m.Kill()
	client := newClient(r.t, r.Endpoints()...)
	// The log is purged once it is long enough and backed up.
	for range 2 {
		for range 110 {
			r.put(client, 10)
		}
		time.Sleep(1500 * time.Millisecond)
	}
	check(r.t, client.Close())
	check(r.t, m.Start())
	r.killDuring(m, "snapshot transfer", planted, 100*time.Millisecond, func() bool { return matches(m, "member/state/state-*") > 1 })
}

func (r *killRun) killDuringExport(m *members.Member) {
	// The stream is not read, so the member keeps its file.
	stream := must(newClient(r.t, m.URL()).Snapshot(deadline(r.t)))
	defer stream.Close()
	r.killDuring(m, "snapshot save", planted, time.Millisecond, func() bool { return os.Geteuid() != 0 || len(m.DeletedFiles()) > 0 })
}

func (r *killRun) killDuringRestoreTest(*members.Member) {
	m := r.Members[r.leader()]
	r.killDuring(m, "restore test", planted, 10*time.Millisecond, func() bool { return matches(m, "member/snapshots/trial/*/state-*/*.sst") > 0 })
}
