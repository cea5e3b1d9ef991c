package members

import (
	"bytes"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Do returns what the program prints for a command and its arguments.
func (t Tool) Do(command string, arguments ...string) (string, error) {
	return t.run(command, arguments)
}

// Mark is a state of a backup.
type Mark struct {
	Revision int64
	Time     string
}

// BackupStatus is what `orrery backup status` says.
type BackupStatus struct {
	Restorable, Checkpoint, RestoreTest Mark
	BehindSeconds                       float64
	History                             string
	Errors                              []string
}

// BackupStatus is empty while no leader makes a backup.
func (t Tool) BackupStatus() (status BackupStatus) {
	// It fails where there are errors, and prints them all the same.
	output, _ := t.Do("backup", "status", "--output=json")
	_ = json.Unmarshal([]byte(output), &status)
	return status
}

// Tool gives orders to the cluster, which wants no certificates.
func (c *Cluster) Tool(flags ...string) Tool {
	return Tool{Binary: c.Members[0].Path, Flags: append([]string{"--endpoints=" + strings.Join(c.Endpoints(), ",")}, flags...)}
}

// NewSecret returns a key or a token, as `openssl rand -hex 32` makes it.
func NewSecret() string {
	secret := make([]byte, 32)
	// It never fails.
	_, _ = rand.Read(secret)
	return hex.EncodeToString(secret)
}

// WriteSecret makes a file with a key or a token.
func WriteSecret(dir, name string) (string, error) {
	file := filepath.Join(dir, name)
	return file, os.WriteFile(file, []byte(NewSecret()+"\n"), 0o600)
}

// Restore makes the data directory of a member that has not run; it returns what is said.
func (m *Member) Restore(flags ...string) (string, error) {
	arguments := append([]string{"restore"}, flags...)
	for _, flag := range []string{"--name", "--data-dir", "--initial-cluster", "--initial-cluster-token", "--initial-advertise-peer-urls"} {
		arguments = append(arguments, flag+"="+m.Argument(flag))
	}
	return Tool{Binary: m.Path}.Do("backup", arguments...)
}

// JoinFlag has a member join this cluster.
func (c *Cluster) JoinFlag() string {
	var urls []string
	for _, m := range c.Members {
		urls = append(urls, m.PeerURL())
	}
	return "--join=" + strings.Join(urls, ",")
}

// StartHealing founds the cluster, and starts each member again so that it joins whenever it has lost its data.
func (c *Cluster) StartHealing(flags ...string) error {
	if err := c.Start(flags...); err != nil {
		return err
	}
	for _, m := range c.Members {
		m.Process.Stop()
		m.Arguments = append(m.Arguments, c.JoinFlag())
		if err := m.Start(); err != nil {
			return err
		}
		if err := m.Ready(); err != nil {
			return err
		}
	}
	return nil
}

// Logged is how often the member's log has some words.
func (m *Member) Logged(words string) int {
	log, _ := os.ReadFile(m.Log)
	return bytes.Count(log, []byte(words))
}

// Spoil overwrites bytes that a member has written: in its largest table if that is wanted and there is one, and
// otherwise near the end of its log. A single byte gets one bit flipped.
func (m *Member) Spoil(table bool, count int) error {
	dir := m.Argument("--data-dir")
	var file string
	var content []byte
	tables, _ := filepath.Glob(filepath.Join(dir, "member/state/state-*/*.sst"))
	for _, path := range tables {
		if read, _ := os.ReadFile(path); table && len(read) > max(len(content), 64<<10) {
			file, content = path, read
		}
	}
	at := len(content) / 3
	if file == "" {
		segments, _ := filepath.Glob(filepath.Join(dir, "member/log/*.log"))
		file = slices.Max(segments)
		content, _ = os.ReadFile(file)
		at = lastValue(content)
	}
	spoilt := []byte{content[at] ^ 4}
	if count > 1 {
		spoilt = make([]byte, count)
		// It never fails.
		_, _ = rand.Read(spoilt)
		at = max(0, at-count)
	}
	open, err := os.OpenFile(file, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer open.Close()
	_, err = open.WriteAt(spoilt, int64(at))
	return err
}

// Spoilable begins the values by which Spoil finds its place in a log: what lies between records is not read.
const Spoilable = "spoilable-"

func lastValue(log []byte) int { return max(0, bytes.LastIndex(log, []byte(Spoilable))) }
