package helm

import (
	"strings"
	"testing"
)

func TestOneValueEncryptsARunningCluster(t *testing.T) {
	const encrypted, backup = "--set=encryption.enabled=true", "--set=backup.url=file:///tmp/backup"
	r := newRelease(t, "encryption")
	r.apply(`{apiVersion: v1, kind: Secret, metadata: {name: old}, stringData: {key: 0123456789abcdef0123456789abcdef}}`)
	r.deploy("--wait")
	w := r.startWriter(r.credentials("client"))
	for _, step := range []struct {
		description, state string
		flags              []string
	}{
		{"encrypt", "encrypted", []string{encrypted}},
		// The generated master key must survive an upgrade.
		{"add backup keys", "encrypted", []string{encrypted, backup, "--set=backup.otherKeySecrets={old}"}},
		{"decrypt", "off", []string{encrypted, "--set=encryption.with=none"}},
	} {
		w.step(step.description, 3, func() {
			r.deploy(append(step.flags, "--wait")...)
			r.kubectl("rollout", "status", "statefulset", name)
		})
		status := r.kubectl("exec", name+"-0", "--", "orrery", "encryption", "status", "--wait")
		if strings.Count(status, " "+step.state+" ") != 3 {
			t.Fatalf("%s: not all members are %s:\n%s", step.description, step.state, status)
		}
	}
}
