package helm

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"
)

// publishChart does the work of Flux's source-controller: it serves the packaged chart as the artifact of an OCIRepository.
func (r *release) publishChart() {
	r.t.Helper()
	output := strings.Fields(run(r.t, "", "helm", "package", os.Getenv("CHART"), "--destination", r.t.TempDir()))
	archive, err := os.ReadFile(output[len(output)-1])
	if err != nil {
		r.t.Fatal(err)
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(archive) }))
	r.t.Cleanup(server.Close)
	r.apply(`{apiVersion: source.toolkit.fluxcd.io/v1, kind: OCIRepository, metadata: {name: %s},
		spec: {interval: 1h, url: "oci://orrery.invalid/orrery"}}`, name)
	r.kubectl("patch", "ocirepository", name, "--subresource=status", "--type=merge", fmt.Sprintf(
		`--patch={"status": {"observedGeneration": 1, "artifact": {"revision": "sha256:%x", "digest": "sha256:%[1]x", `+
			`"path": "chart.tgz", "url": "%s/chart.tgz", "lastUpdateTime": %q}}}`,
		sha256.Sum256(archive), server.URL, time.Now().UTC().Format(time.RFC3339)))
}

// reconcile changes the HelmRelease, and waits until its Ready condition has the expected reason. Flux rolls a failed
// upgrade back, and reverts manual changes.
func (r *release) reconcile(values, reason string) {
	r.t.Helper()
	r.apply(`{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {name: %s}, spec: {interval: 30s,
		chartRef: {kind: OCIRepository, name: %s}, driftDetection: {mode: enabled},
		upgrade: {remediation: {remediateLastFailure: true}},
		values: {backup: {existingClaim: backup}, encryption: {enabled: true}, %s}}}`, name, name, values)
	get := func(path string) string { return r.kubectl("get", "helmrelease", name, "--output=jsonpath="+path) }
	expected := get("{.metadata.generation}") + " " + reason
	eventually(r.t, func() error {
		state := get(`{.status.observedGeneration} {.status.conditions[?(@.type=="Ready")].reason} {.status.conditions}`)
		if !strings.HasPrefix(state, expected) {
			return fmt.Errorf("expected %s, got %s", expected, state)
		}
		return nil
	})
}

func TestFlux(t *testing.T) {
	installCRDs(t)
	r := newProduction(t, "flux")
	startController(t, "flux", []string{os.Getenv("FLUX") + "/helm-controller", "--metrics-addr=0", "--health-addr=0"})
	r.publishChart()
	r.reconcile("", "InstallSucceeded")
	w := r.startWriter(r.credentials("client"))
	w.keepsKeys("install", func() {})
	w.keepsKeys("upgrade", func() { r.reconcile("replicas: 3", "UpgradeSucceeded") })
	w.keepsKeys("upgrade the image", func() { r.reconcile("image: {tag: next}", "UpgradeSucceeded") })
	w.keepsKeys("roll back a rejected change", func() { r.reconcile("tls: {enabled: false}", "RollbackSucceeded") })
	w.keepsKeys("uninstall and install", func() {
		r.kubectl("delete", "helmrelease", name)
		r.reconcile("", "InstallSucceeded")
	})
}
