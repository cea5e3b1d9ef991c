package recovery

// Encryption at rest, which every run has.

import (
	"slices"

	"orrery.invalid/tests/members"
)

// rotateKeys replaces the master key and the data keys. Later steps run while the files are rewritten.
func (w *world) rotateKeys() {
	check(members.PrependKey(w.asked.Argument("--encryption-key-file")))
	w.succeed("encryption", "rotate", "--no-wait")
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
