package interop

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// planted is in every name and value that must not be found on a disk.
const planted = "planted-marker-"

// encrypted is a cluster whose members share a key file.
type encrypted struct {
	*cluster
	members.Tool
	keyFile string
}

func prepareEncrypted(t *testing.T, size int) encrypted {
	c, keyFile := prepareCluster(t, orrery(t), "http", size), must(members.WriteSecret(t.TempDir(), "key"))
	for _, m := range c.Members {
		m.Set("--encryption-key-file", keyFile)
	}
	return encrypted{c, c.Tool(), keyFile}
}

// wait returns the members' states once none rewrites its files.
func (e encrypted) wait() (all []members.EncryptionStatus) {
	e.t.Helper()
	var err error
	eventually(e.t, "the members are done", func() bool { all, err = e.Encryption("status", "--wait"); return err == nil })
	return all
}

func (e encrypted) settle(state string) []members.EncryptionStatus {
	e.t.Helper()
	all := e.wait()
	for _, status := range all {
		expect(e.t, "the state of "+status.Name, status.State, state)
	}
	return all
}

func (e encrypted) expectNone(m *members.Member, text string) {
	e.t.Helper()
	expect(e.t, "files with "+text, fmt.Sprint(must(m.FilesWith(text))), "[]")
}

func (e encrypted) plant(name string) {
	must(newClient(e.t, e.Endpoints()...).Put(deadline(e.t), planted+name, planted+name))
}

func (e encrypted) expectPlanted(name string) {
	e.t.Helper()
	for _, m := range e.Members {
		check(e.t, m.Ready())
		expect(e.t, m.Name+" has "+name, len(must(newClient(e.t, m.URL()).Get(deadline(e.t), planted+name)).Kvs), 1)
	}
}

// restartWith restarts the members one by one. An empty value unsets its flag.
func (e encrypted) restartWith(flags ...string) {
	e.t.Helper()
	for at, m := range e.Members {
		m.Process.Stop()
		for _, flag := range flags {
			name, value, _ := strings.Cut(flag, "=")
			m.Set(name, value)
		}
		e.restart(at)
	}
}

// expectStatus waits until `orrery status` says all of this.
func (e encrypted) expectStatus(words ...string) {
	e.t.Helper()
	eventually(e.t, fmt.Sprint("the status says ", words), func() bool {
		screen, _ := e.Do("status", "--output=json")
		return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(screen, word) })
	})
}

// content returns all names and bytes in a member's data directory.
func content(m *members.Member) string {
	return must(members.Tool{Binary: "sh"}.Do("-c", `cd "$0" && find . -type f | sort | xargs cksum`, m.Argument("--data-dir")))
}

func TestConversionAndRotationOfARunningCluster(t *testing.T) {
	t.Parallel()
	c := prepareCluster(t, orrery(t), "http", 3)
	witness := c.Members[2]
	witness.Set("--role", "witness")
	c.Members[1].Set("--wal-dir", filepath.Join(c.Members[1].Argument("--data-dir"), "wal"))
	check(t, c.Start())
	e := encrypted{c, members.Tool{Binary: orrery(t), Flags: []string{"--endpoints=" + c.Endpoints()[0]}}, must(members.WriteSecret(t.TempDir(), "key"))}
	client := newClient(t, c.Endpoints()[:2]...)
	must(client.Put(deadline(t), planted, planted))
	contains(t, refusal(e.Do("encryption", "rotate")), "cannot rotate the key of m0: ", "encryption is off")
	eventually(t, "the witness's log has the key", func() bool { return len(must(witness.FilesWith(planted))) > 0 })

	witness.Kill()
	witness.Set("--encryption-key-file", e.keyFile)
	e.restart(2)
	e.expectStatus("not-encrypted", "The data of m1 is not encrypted")
	e.restartWith("--encryption-key-file=" + e.keyFile)
	before := e.settle("encrypted")
	for at, status := range must(e.Encryption("rotate")) {
		expect(t, "one new key", len(status.Keys) == 1 && status.Keys[0].ID != before[at].Keys[0].ID, true)
		e.expectNone(e.Members[at], planted)
	}
	contains(t, must(e.Do("encryption", "status")), "m2  ", " encrypted ", before[0].Keys[0].MasterKey)
	limits := must(os.ReadFile(fmt.Sprintf("/proc/%d/limits", witness.Process.Command.Process.Pid)))
	expect(t, "no core dumps", regexp.MustCompile(`core file size +0 +0 `).Match(limits), true)

	// A key file that lacks the current master key is not adopted. One that adds a key is.
	old := must(os.ReadFile(e.keyFile))
	check(t, os.WriteFile(e.keyFile, []byte(members.NewSecret()), 0o600))
	e.expectStatus("master-key-unavailable", "m0 could not restart", before[0].Keys[0].MasterKey)
	contains(t, page(t, c.Endpoints()[0]+"/metrics"), "orrery_encryption_master_key_unavailable 1")
	check(t, os.WriteFile(e.keyFile, old, 0o600))
	check(t, members.PrependKey(e.keyFile))
	eventually(t, "the keys are wrapped again", func() bool {
		return !slices.ContainsFunc(e.wait(), func(s members.EncryptionStatus) bool { return s.Keys[0].MasterKey == before[0].Keys[0].MasterKey })
	})
	check(t, os.WriteFile(e.keyFile, bytes.TrimSuffix(must(os.ReadFile(e.keyFile)), old), 0o600))

	// A rotation rescues members whose master key is lost.
	check(t, os.WriteFile(e.keyFile, []byte(members.NewSecret()), 0o600))
	e.expectStatus("master-key-unavailable")
	must(e.Encryption("rotate"))

	e.restartWith("--encrypt-with=none")
	e.settle("off")
	e.restartWith("--encrypt-with=auto", "--encryption-key-file=")
	expect(t, "keys", must(client.Get(deadline(t), planted)).Count, int64(1))
}

func TestAWrongKeyIsNotCorruption(t *testing.T) {
	t.Parallel()
	e := prepareEncrypted(t, 3)
	check(t, e.StartHealing("--join-token-file="+must(members.WriteSecret(t.TempDir(), "token")), "--join-replace-interval=0s"))
	e.plant("a")
	status, m := e.settle("encrypted")[2], e.Members[2]
	keys, right := filepath.Join(m.Argument("--data-dir"), "member/keys.json"), must(os.ReadFile(e.keyFile))
	m.Kill()
	list := must(os.ReadFile(keys))
	for _, wrong := range []struct{ keyFile, list, cause string }{
		{must(members.WriteSecret(t.TempDir(), "other")), string(list), "lacks master key " + status.Keys[0].MasterKey},
		{e.keyFile + ".absent", string(list), "no such file"},
		{"", string(list), status.Keys[0].MasterKey + "; set --encryption-key-file"},
		{e.keyFile, string(list[:40]), "keys.json: EOF"},
		{e.keyFile, "", "encrypted with data key " + status.Keys[0].ID},
		{"", "", "encrypted with data key " + status.Keys[0].ID},
	} {
		m.Set("--encryption-key-file", wrong.keyFile)
		check(t, os.RemoveAll(keys))
		if wrong.list != "" {
			check(t, os.WriteFile(keys, []byte(wrong.list), 0o600))
		}
		before := content(m)
		check(t, m.Start())
		logs(t, m, wrong.cause)
		e.expectStatus("waiting for an encryption key", wrong.cause)
		run(t, "curl", "-sf", "--noproxy", "*", m.URL()+"/livez")
		m.Process.Stop()
		expect(t, "the exit status", m.Process.Command.ProcessState.ExitCode(), 0)
		expect(t, "the files", content(m), before)
	}
	check(t, os.WriteFile(keys, list, 0o600))
	m.Set("--encryption-key-file", e.keyFile)

	// All members wait, and continue without a restart.
	e.Stop()
	check(t, os.WriteFile(e.keyFile, []byte(members.NewSecret()), 0o600))
	for _, m := range e.Members {
		check(t, m.Start())
		logs(t, m, "lacks master key")
	}
	e.expectStatus("member-waiting", "lacks master key")
	check(t, os.WriteFile(e.keyFile, right, 0o600))
	e.expectPlanted("a")
	for _, m := range e.Members {
		expect(t, "quarantines", matches(m, "damaged-*"), 0)
	}

	// Real corruption is still healed, and what is set aside stays encrypted.
	m.Kill()
	segments := must(filepath.Glob(filepath.Join(m.Argument("--data-dir"), "member/log/*.log")))
	check(t, os.Truncate(segments[0], 520))
	check(t, m.Start())
	logs(t, m, "finished joining the cluster")
	e.expectPlanted("a")
	expect(t, "quarantined keys", matches(m, "damaged-*/member/keys.json"), 1)
	e.expectNone(m, planted)
	expect(t, "directories with plaintext", len(e.wait()[2].PlaintextDirs), 0)
}

func TestAdoptionLeavesPlaintextOnlyInEtcdsFiles(t *testing.T) {
	t.Parallel()
	c := startEtcd(t)
	e, m := encrypted{cluster: c, Tool: members.Tool{Binary: orrery(t), Flags: c.Tool().Flags}}, c.Members[0]
	e.plant("a")
	m.Kill()
	m.Set("--encryption-key-file", must(members.WriteSecret(t.TempDir(), "key")))
	adopt(t, m)
	e.expectPlanted("a")
	e.expectStatus("plaintext-left", "etcd-before-orrery")
	check(t, os.RemoveAll(e.wait()[0].PlaintextDirs[0]))
	e.expectNone(m, planted)
}

func TestUnusableEncryptionFlagsWriteNothing(t *testing.T) {
	t.Parallel()
	short := filepath.Join(t.TempDir(), "short")
	check(t, os.WriteFile(short, []byte("password\n"), 0o600))
	for flag, cause := range map[string]string{
		"--encryption-key-file=" + short:        "key 1 is too short",
		"--encryption-key-file=" + short + "x":  "no such file",
		"--encryption-kms=https://localhost:80": "expected unix:///PATH",
		"--encrypt-with=kms":                    "needs --encryption-kms",
	} {
		c := prepareCluster(t, orrery(t), "http", 1)
		contains(t, refusal("", c.Start(flag)), cause)
		expect(t, "the data directory exists", matches(c.Members[0], ""), 0)
	}
}

func TestRestoresAreEncryptedAndBackupKeysRotate(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t, 1, "", nil)
	e, m := encrypted{cluster: b.cluster}, b.Members[0]
	past, oldKey, newKey := b.fill(planted, 3, 10), m.Argument("--backup-key-file"), must(members.WriteSecret(t.TempDir(), "new"))
	b.shipped()
	e.restartWith("--backup-key-file="+newKey, "--backup-other-key-files="+oldKey)
	logs(t, m, "uploaded backup checkpoint")
	b.fill("later", 20, 10)
	b.shipped()
	onlyNew := []string{b.from[0], "--backup-key-file=" + newKey}
	both := append(slices.Clone(onlyNew), "--backup-other-key-files="+oldKey)
	tool, to := members.Tool{Binary: m.Path}, fmt.Sprint("--to=", past-1)
	must(tool.Do("backup", append([]string{"verify"}, both...)...))
	must(tool.Do("backup", append([]string{"restore", "--dry-run", to}, both...)...))
	contains(t, refusal(tool.Do("backup", append([]string{"restore", "--dry-run", to}, onlyNew...)...)), "another key", "--backup-other-key-files")

	snapshot := filepath.Join(t.TempDir(), "snapshot")
	must(b.Tool().Do("snapshot", "save", snapshot))
	for _, command := range [][]string{append([]string{"backup", "restore"}, onlyNew...), {"snapshot", "restore", snapshot}} {
		restored := prepareEncrypted(t, 1)
		m := restored.Members[0]
		for _, flag := range []string{"--name", "--data-dir", "--initial-cluster", "--initial-cluster-token", "--initial-advertise-peer-urls"} {
			command = append(command, flag+"="+m.Argument(flag))
		}
		contains(t, refusal(tool.Do(command[0], append(command[1:], "--encryption-key-file=absent")...)), "--encryption-key-file absent")
		expect(t, "the data directory exists", matches(m, ""), 0)
		must(tool.Do(command[0], append(command[1:], "--encryption-key-file="+restored.keyFile)...))
		restored.expectNone(m, planted)
		check(t, restored.Start())
		restored.expectPlanted("2")
	}
}
