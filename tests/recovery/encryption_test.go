package recovery

// Encryption at rest, which every run has.

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"orrery.invalid/tests/members"
)

const keyFlag, otherKeysFlag = "--backup-key-file", "--backup-other-key-files"

// rotateKeys replaces the master key and the data keys. Later steps run while the files are rewritten.
func (w *world) rotateKeys() {
	check(members.PrependKey(w.asked.Argument("--encryption-key-file")))
	w.succeed("encryption", "rotate", "--no-wait")
}

// retireKey adds a master key, at times with a member down, and removes the others if the command allows that.
func (w *world) retireKey() {
	file, m := w.asked.Argument("--encryption-key-file"), w.victim(w.cluster.Members)
	if w.coin() {
		m.Kill()
	}
	check(members.PrependKey(file))
	output, ok := w.order("encryption", "confirm", file, "--timeout=4s")
	w.outcome("confirm", moment{kind: "a key"}, output, ok)
	if ok {
		first, _, _ := bytes.Cut(must(os.ReadFile(file)), []byte("\n"))
		check(os.WriteFile(file+".new", first, 0o600))
		check(os.Rename(file+".new", file))
	}
	w.restart(m)
}

// loseKeyList deletes the stored data keys of a running member.
func (w *world) loseKeyList() {
	file := filepath.Join(pick(w, w.cluster.Members...).Argument("--data-dir"), "member/keys.json")
	check(os.Remove(file))
	if !within(patience, func() bool { _, err := os.Stat(file); return err == nil }) {
		violated("a member has its data keys only in memory")
	}
}

// expectRestart requires all members to start with the master keys that are left.
func (w *world) expectRestart() {
	w.restartAll()
	w.expectCurrent("after a restart of all members")
}

// rotateBackupKey follows the manual: each member learns the new key before any encrypts with it.
func (w *world) rotateBackupKey() {
	key := must(members.WriteSecret(w.dir, fmt.Sprint("key", w.next())))
	_, known, _ := strings.Cut(w.backup[len(w.backup)-1]+","+key, "=")
	for _, setting := range [][2]string{{otherKeysFlag, known}, {keyFlag, key}} {
		for _, m := range w.cluster.Members {
			m.Set(setting[0], setting[1])
			m.Process.Stop()
			w.restart(m)
		}
	}
	w.backup = append(w.backup[:2:2], keyFlag+"="+key, otherKeysFlag+"="+known)
	w.writeSome()
}

// expectRestoreWithKeptKeys restores the newest state. As the manual says, earlier backup keys are kept only if
// `backup verify` fails without them.
func (w *world) expectRestoreWithKeptKeys() {
	w.writeSome()
	history, current := w.history(), w.backup[:3:3]
	if len(w.backup) > len(current) {
		if _, ok := w.tool(append([]string{"backup", "verify", "--history=" + history}, current...)...); ok {
			w.backup = current
		}
	}
	if !w.restore(w.newest()) {
		violated("the backup cannot be restored with the keys that are left")
	}
}

// convertMember decrypts a member for some writes, and starts encrypting it again.
func (w *world) convertMember() {
	m := w.victim(w.cluster.Members)
	for _, source := range []string{"none", "auto"} {
		m.Set("--encrypt-with", source)
		w.restart(m)
		w.writeSome()
	}
}

// expectEncrypted requires that no member has a client's key in a file.
func (w *world) expectEncrypted() {
	var status struct{ Members []members.EncryptionStatus }
	w.until("the members to be encrypted", func() (ok bool) {
		status, ok = report[struct{ Members []members.EncryptionStatus }](w, "encryption", "status", "--wait")
		return ok
	})
	if slices.ContainsFunc(status.Members, func(s members.EncryptionStatus) bool { return s.State != "encrypted" }) {
		violated("not all members are encrypted: %+v", status)
	}
	for _, m := range w.cluster.Members {
		if found := must(m.FilesWith("/app/0", "/app/1")); len(found) > 0 {
			violated("plaintext in %v", found)
		}
	}
}
