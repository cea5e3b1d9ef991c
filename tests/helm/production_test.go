package helm

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
)

// production are the values of a release that has keys to lose.
const production = "backup.existingClaim=backup,encryption.enabled=true"

// newProduction prepares a namespace for the values in production.
func newProduction(t *testing.T, namespace string) *release {
	r := newRelease(t, namespace)
	r.addVolumes("backup", "ReadWriteMany", 1)
	r.apply(`{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: backup},
		spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}}`)
	return r
}

// secrets maps the names of Secrets to their entries.
type secrets map[string]map[string][]byte

// secrets returns the release's keys and certificates.
func (r *release) secrets() secrets {
	r.t.Helper()
	var list struct {
		Items []struct {
			Metadata struct{ Name string }
			Data     map[string][]byte
		}
	}
	output := r.kubectl("get", "secrets", "--selector=app.kubernetes.io/name=orrery", "--output=json")
	if err := json.Unmarshal([]byte(output), &list); err != nil || len(list.Items) == 0 {
		r.t.Fatalf("no Secrets: %v", err)
	}
	all := secrets{}
	for _, item := range list.Items {
		if !strings.Contains(item.Metadata.Name, "-settings-") {
			all[item.Metadata.Name] = item.Data
		}
	}
	return all
}

func (r *release) expectSecrets(expected secrets) {
	r.t.Helper()
	found := r.secrets()
	for secret, data := range expected {
		if !reflect.DeepEqual(found[secret], data) {
			r.t.Fatalf("the Secret %s was changed or deleted", secret)
		}
	}
}

// exec runs a command in the first member's pod.
func (r *release) exec(command ...string) string {
	r.t.Helper()
	return r.kubectl(append([]string{"exec", name + "-0", "--"}, command...)...)
}

// keepsKeys is a step that must change no Secret. Afterwards all pods are restarted, and the backup is verified.
func (w *writer) keepsKeys(description string, operation func()) {
	w.t.Helper()
	before := w.secrets()
	w.step(description, 3, func() {
		operation()
		w.kubectl("rollout", "status", "statefulset", name)
	})
	w.expectSecrets(before)
	w.step("restart all pods", 3, func() { w.deletePods(memberPods) })
	w.awaitBackup()
	w.exec("orrery", "backup", "verify")
}
