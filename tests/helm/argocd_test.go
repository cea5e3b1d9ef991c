package helm

import (
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// startArgoCD runs its controllers until the test ends. It returns a Git repository with the charts `current` and `released`.
func startArgoCD(t *testing.T) string {
	installCRDs(t)
	argo, repository := &release{t, "argocd"}, t.TempDir()
	run(t, "", "cp", "-rL", os.Getenv("CHART"), repository+"/current")
	run(t, "", "cp", "-rL", os.Getenv("RELEASED_CHART"), repository+"/released")
	for _, command := range []string{"init", "add .", "-c user.name=test -c user.email=test@orrery.invalid commit -m charts"} {
		run(t, "", append([]string{"git", "-C", repository}, strings.Fields(command)...)...)
	}
	const labels = "labels: {app.kubernetes.io/part-of: argocd}"
	argo.apply(`{apiVersion: v1, kind: Namespace, metadata: {name: argocd}}`)
	argo.apply(`{apiVersion: v1, kind: ConfigMap, metadata: {name: argocd-cm, %s}}`, labels)
	argo.apply(`{apiVersion: v1, kind: Secret, metadata: {name: argocd-secret, %s}, stringData: {server.secretkey: %s}}`, labels, rand.Text())
	argo.apply(`{apiVersion: argoproj.io/v1alpha1, kind: AppProject, metadata: {name: default},
		spec: {sourceRepos: ["*"], destinations: [{server: "*", namespace: "*"}]}}`)
	// The network namespace belongs to the test, so the default ports are free.
	bin, scratch := os.Getenv("GITOPS")+"/bin", t.TempDir()
	for component, command := range map[string]string{
		"redis":                  "redis-server --bind 127.0.0.1",
		"repo-server":            "argocd --redis=127.0.0.1:6379",
		"application-controller": "argocd --redis=127.0.0.1:6379 --repo-server=127.0.0.1:8081 --namespace=argocd",
	} {
		words := strings.Fields(command)
		words[0] = filepath.Join(bin, words[0])
		startController(t, "argocd-"+component, words, "ARGOCD_BINARY_NAME=argocd-"+component, "ARGOCD_FAKE_IN_CLUSTER=true",
			"ARGOCD_GPG_ENABLED=false", "ARGOCD_PLUGINSOCKFILEPATH="+scratch, "TMPDIR="+scratch, "PATH="+bin+":"+os.Getenv("PATH"))
	}
	return repository
}

// sync has Argo CD deploy and prune a chart of the repository, and waits for the expected phase, sync state and health.
func (r *release) sync(repository, chart, values, expected string) {
	r.t.Helper()
	var parameters []string
	for value := range strings.SplitSeq(values, ",") {
		key, value, _ := strings.Cut(value, "=")
		parameters = append(parameters, fmt.Sprintf("{name: %s, value: %q}", key, value))
	}
	argo, id := &release{r.t, "argocd"}, rand.Text()
	await := func(fields, expected string) {
		r.t.Helper()
		eventually(r.t, func() error {
			state := argo.kubectl("get", "application", r.namespace, "--output=jsonpath="+fields+" {.status}")
			if !strings.HasPrefix(state, expected) {
				return fmt.Errorf("expected %s, got %s", expected, state)
			}
			return nil
		})
	}
	argo.apply(`{apiVersion: argoproj.io/v1alpha1, kind: Application, metadata: {name: %s}, spec: {project: default,
		destination: {server: "https://kubernetes.default.svc", namespace: %[1]s},
		source: {repoURL: "file://%s", path: %s, helm: {releaseName: %s, parameters: [%s]}}}}`,
		r.namespace, repository, chart, name, strings.Join(parameters, ", "))
	await("{.status.sourceType}", "Helm")
	argo.kubectl("patch", "application", r.namespace, "--type=merge", fmt.Sprintf(
		`--patch={"operation": {"initiatedBy": {"username": %q}, "sync": {"prune": true}}, "status": {"operationState": null}}`, id))
	await("{.status.operationState.operation.initiatedBy.username} {.status.operationState.phase} "+
		"{.status.sync.status} {.status.health.status}", id+" "+expected)
}

func TestArgoCD(t *testing.T) {
	const done = "Succeeded Synced Healthy"
	repository := startArgoCD(t)
	t.Run("syncs", func(t *testing.T) {
		r := newProduction(t, "argo")
		r.sync(repository, "current", production, done)
		w := r.startWriter(r.credentials("client"))
		w.keepsKeys("first sync", func() {})
		// Argo CD reuses a rendering unless a value changes.
		w.keepsKeys("second sync", func() { r.sync(repository, "current", production+",replicas=3", done) })
		w.keepsKeys("sync a new image", func() { r.sync(repository, "current", production+",image.tag=next", done) })
		w.step("reject a change", 3, func() { r.sync(repository, "current", "tls.enabled=false", "Failed OutOfSync") })
		w.step("shrink", 1, func() { r.sync(repository, "current", production+",image.tag=next,replicas=1", done) })
	})
	t.Run("pruning keeps the released chart's Secrets", func(t *testing.T) {
		r := newProduction(t, "argo-released")
		// With its jobs, the released chart's first sync never finishes.
		r.sync(repository, "released", production+",membershipJobs.enabled=false", "Succeeded")
		w := r.startWriter(r.credentials("client"))
		w.awaitWrite()
		w.keepsKeys("sync the new chart", func() { r.sync(repository, "current", production, done) })
	})
}
