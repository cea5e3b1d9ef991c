package interop

import (
	"crypto/rand"
	"os"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

func TestAKeyIsConfirmedOnlyByAllMembers(t *testing.T) {
	t.Parallel()
	e := prepareEncrypted(t, 3)
	check(t, e.Start())
	must(e.Do("encryption", "confirm", e.keyFile))
	contains(t, refusal(e.Do("encryption", "confirm", "key-file:typo", "--timeout=1s")), "m0 needs key-file:")
	down := e.Members[2]
	down.Process.Stop()
	check(t, members.PrependKey(e.keyFile))
	contains(t, refusal(e.Do("encryption", "confirm", e.keyFile, "--timeout=2s")), "keep all master keys", "m2: no response")
	check(t, down.Start())
	check(t, down.Ready())
	must(e.Do("encryption", "confirm", e.keyFile))
}

func TestAPluginThatCannotDecryptBlocksAnUpgrade(t *testing.T) {
	t.Parallel()
	e, p := startWithPlugin(t)
	p.Lock()
	clear(p.wrapped)
	p.Unlock()
	e.expectStatus("master-key-unavailable", "unknown ciphertext")
	contains(t, refusal(e.Do("upgrade", "check")), "m0 could not restart")
}

func TestASecondPluginTakesOverEvenWithTheSameKeyID(t *testing.T) {
	t.Parallel()
	e, _ := startWithPlugin(t)
	e.plant("a")
	second, socket := &plugin{keyID: "first", wrapped: map[string][]byte{}}, "@"+rand.Text()
	second.start(t, socket)
	url := "unix:///" + socket
	contains(t, refusal(e.Do("encryption", "confirm", url, "--timeout=1s")), "keep all master keys")
	e.restartWith("--encryption-kms=" + url + "," + e.Members[0].Argument("--encryption-kms"))
	must(e.Do("encryption", "confirm", url))
	e.restartWith("--encryption-kms=" + url)
	e.expectPlanted("a")
}

func TestAReplacedBackupKeyIsAFailureUntilItReturns(t *testing.T) {
	t.Parallel()
	e, file := prepareEncrypted(t, 1), must(members.WriteSecret(t.TempDir(), "backup"))
	store := []string{"--backup-to=file://" + t.TempDir(), "--backup-key-file=" + file}
	check(t, e.Start(store...))
	works := func() bool { _, err := e.Do("backup", "status"); return err == nil }
	eventually(t, "the backup works", works)
	key := must(os.ReadFile(file))
	check(t, os.WriteFile(file, []byte(members.NewSecret()), 0o600))
	e.expectStatus("backup-failing", "no longer has the key in use")
	e.restartWith()
	eventually(t, "the wrong key is reported", func() bool {
		_, err := e.Do("backup", "status")
		return err != nil && strings.Contains(err.Error(), "another key")
	})
	check(t, os.WriteFile(file, key, 0o600))
	e.restartWith()
	eventually(t, "the backup works again", works)
	must(e.Do("backup", append([]string{"verify"}, store...)...))
}
