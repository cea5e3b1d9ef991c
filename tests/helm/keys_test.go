package helm

import (
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// expectRejection runs a Helm command, which must fail with the cause and leave the StatefulSet alone.
func (r *release) expectRejection(cause, command string, arguments ...string) {
	r.t.Helper()
	generations := func() string {
		return r.kubectl("get", "statefulsets", "--output=jsonpath={.items[*].metadata.generation}")
	}
	before := generations()
	_, err := try("", append([]string{"helm", command, name, "--namespace", r.namespace}, arguments...)...)
	if err == nil || !strings.Contains(strings.SplitN(err.Error(), "\n", 2)[1], cause) {
		r.t.Fatalf("%s %v: expected an error about %q, got %v", command, arguments, cause, err)
	}
	if after := generations(); after != before {
		r.t.Fatalf("%s %v changed the generation from %q to %q", command, arguments, before, after)
	}
}

// setMasterKeys changes the Secret, and waits until the members need only its first key.
func (r *release) setMasterKeys(keys string) {
	r.t.Helper()
	r.kubectl("patch", "secret", name+"-encryption-key", fmt.Sprintf(`--patch={"stringData": {"key": %q}}`, keys))
	// A change to a pod makes the kubelet update its volumes at once.
	r.kubectl("annotate", "pods", memberPods, "--overwrite", "refresh="+rand.Text())
	run(r.t, keys, "kubectl", "exec", "--namespace", r.namespace, "--stdin", name+"-0", "--",
		"orrery", "encryption", "confirm", "/dev/stdin", "--timeout=3m")
}

func TestReleasedChartIsUpgradedAndRollbackKeepsARotatedKey(t *testing.T) {
	r := newProduction(t, "keys")
	// Without an explicit tag, the image would follow the chart's version.
	r.helm("install", os.Getenv("RELEASED_CHART"), "--wait", "--set=image.tag=0.2.0,"+production)
	w := r.startWriter(r.credentials("client"))
	pods := r.pods("metadata.uid")
	w.step("upgrade only the chart", 3, func() { r.helm("upgrade", os.Getenv("CHART"), "--wait", "--reuse-values") })
	if !slices.Equal(pods, r.pods("metadata.uid")) {
		t.Fatal("the new chart restarted the pods")
	}
	before := r.secrets()
	w.step("roll back to the released chart", 3, func() { r.helm("rollback", "1", "--wait") })
	r.expectSecrets(before)
	w.keepsKeys("upgrade the image", func() { r.deploy("--wait", "--set="+production) })

	// The CA of the released chart has an RSA key.
	r.kubectl("delete", "secret", name+"-client")
	r.deploy("--wait", "--set="+production)
	key := members.NewSecret()
	r.setMasterKeys(key + "\n" + string(r.secrets()[name+"-encryption-key"]["key"]))
	r.setMasterKeys(key)
	w.keepsKeys("roll back after a key rotation", func() { r.helm("rollback", "--wait") })
}

func TestChangesThatLockMembersOutAreRejected(t *testing.T) {
	const values = "--set=replicas=1," + production
	r, chart := newProduction(t, "rejected"), os.Getenv("CHART")
	r.apply(`{apiVersion: v1, kind: Secret, metadata: {name: other}, stringData: {key: "%s"}}`, members.NewSecret())
	r.scale(1)
	r.deploy("--wait", values)
	w, before := r.startWriter(r.credentials("client")), r.secrets()
	w.awaitWrite()
	r.expectRejection("the volumes are encrypted", "rollback", "1")
	// Helm leaves a rollback pending if its hook fails.
	r.helm("rollback", "2")
	for change, cause := range map[string]string{
		"encryption.enabled=false":   "the volumes are encrypted",
		"encryption.keySecret=other": "not known to have the keys",
		"backup.keySecret=other":     "add it to backup.otherKeySecrets",
		"tls.enabled=false":          "tls.enabled cannot change",
		"fullnameOverride=other":     "would start empty",
	} {
		r.expectRejection(cause, "upgrade", chart, values, "--set="+change)
	}
	if rights := r.kubectl("get", "roles,rolebindings", "--output=name"); rights != "" {
		t.Errorf("the failed job's rights remain: %s", rights)
	}

	const key = name + "-encryption-key"
	r.helm("uninstall", "--wait")
	r.kubectl("delete", "secret", key)
	r.expectRejection(key+" is in use but missing", "install", chart, values)
	r.apply(`{apiVersion: v1, kind: Secret, metadata: {name: %s, labels: {app.kubernetes.io/name: orrery}},
		stringData: {key: %q}}`, key, before[key]["key"])
	w.step("install with the key's copy", 1, func() { r.deploy("--wait", values) })
	r.expectSecrets(before)

	// The member never runs with this value, so its volume stays encrypted.
	r.deploy("--wait", values, "--set=encryption.with=none,replicas=0")
	r.awaitNoPods()
	r.expectRejection("not all members confirm", "upgrade", chart, values, "--set=encryption.enabled=false")
	w.step("decrypt", 1, func() { r.deploy("--wait", values, "--set=encryption.with=none") })
	w.step("remove the key", 1, func() { r.deploy("--wait", values, "--set=encryption.enabled=false") })
}

func TestHelm3ReturnsToTheReleasedChart(t *testing.T) {
	const values = "--set=replicas=1," + production
	t.Setenv("PATH", os.Getenv("GITOPS")+"/bin:"+os.Getenv("PATH"))
	r := newProduction(t, "helm3")
	r.helm("install", os.Getenv("RELEASED_CHART"), "--wait", values)
	before := r.secrets()
	r.expectRejection("would start empty", "upgrade", os.Getenv("CHART"), values, "--set=fullnameOverride=other")
	r.expectRejection("persistence cannot change", "upgrade", os.Getenv("CHART"), values, "--set=persistence.size=16Gi")
	const key = name + "-encryption-key"
	version := r.kubectl("get", "secret", key, "--output=jsonpath={.metadata.resourceVersion}")
	r.expectSecrets(secrets{key + "-copy-" + version: before[key]})
	r.deploy("--wait", values, "--set=setup.podLabels.team=storage,setup.podAnnotations.inject=disabled")
	// The released image refuses the converted data directory.
	r.helm("upgrade", os.Getenv("RELEASED_CHART"), "--wait", values, "--set=image.tag=next")
	r.expectSecrets(before)
}
