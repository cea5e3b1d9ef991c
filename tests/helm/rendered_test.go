package helm

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// applyRendered pipes `helm template` into `kubectl apply`.
func (r *release) applyRendered(chart, values string, flags ...string) {
	r.t.Helper()
	manifests := r.helm("template", chart, "--skip-tests", "--set="+values)
	run(r.t, manifests, append([]string{"kubectl", "apply", "--namespace", r.namespace, "--filename=-"}, flags...)...)
}

// applyInOrder follows the manual: the hooks first, and then the rest, with pruning.
func (r *release) applyInOrder(values string) {
	r.t.Helper()
	const hooks = "--selector=orrery/hook=" + name
	r.kubectl("delete", "jobs", "--selector=app.kubernetes.io/name=orrery,app.kubernetes.io/instance="+name)
	r.applyRendered(os.Getenv("CHART"), values, hooks)
	r.kubectl("wait", "jobs", hooks, "--for=condition=Complete", "--timeout=3m")
	r.applyRendered(os.Getenv("CHART"), values, "--prune", "--selector=app.kubernetes.io/instance="+name)
	r.kubectl("delete", "jobs,rolebindings,roles,serviceaccounts", hooks)
}

func TestKubectlApply(t *testing.T) {
	r := newProduction(t, "apply")
	r.applyRendered(os.Getenv("CHART"), production)
	r.kubectl("rollout", "status", "statefulset", name)
	w := r.startWriter(r.credentials("client"))
	w.keepsKeys("apply a new image", func() { r.applyRendered(os.Getenv("CHART"), production+",image.tag=next") })
	w.step("shrink", 1, func() { r.applyInOrder(production + ",image.tag=next,replicas=1") })
}

func TestKubectlPruningKeepsTheReleasedChartsSecrets(t *testing.T) {
	const values = production + ",replicas=1"
	r := newProduction(t, "prune")
	r.applyRendered(os.Getenv("RELEASED_CHART"), values)
	before := r.secrets()
	r.applyInOrder(values)
	r.expectSecrets(before)
}

// parentOf returns a chart that includes another one under each alias.
func parentOf(t *testing.T, chart, version string, aliases ...string) string {
	parent, text := t.TempDir(), "apiVersion: v2\nname: parent\nversion: 1.0.0\ndependencies:\n"
	for _, alias := range aliases {
		text += fmt.Sprintf("- {name: orrery, version: '*', alias: %s}\n", alias)
	}
	run(t, text, "tee", parent+"/Chart.yaml")
	run(t, "", "helm", "package", chart, "--version", version, "--destination", parent+"/charts")
	return parent
}

func TestSecondSubchartIsAddedToTheReleasedChart(t *testing.T) {
	// Flux appends the digest of an OCI artifact to the version, and waits for jobs.
	const version = "1.0.0+4fda46fd8c4e"
	r := newRelease(t, "subcharts")
	r.helm("install", parentOf(t, os.Getenv("RELEASED_CHART"), "0.2.0", "main"), "--wait")
	w := r.startWriter(r.credentials("client"))
	w.awaitWrite()
	r.expectRejection("kubectl label pod", "upgrade", parentOf(t, os.Getenv("CHART"), version, "main"), "--set=main.setup.enabled=false")
	// The rolling update would stall if the headless Service dropped the old pods.
	r.helm("upgrade", parentOf(t, os.Getenv("CHART"), version, "main", "events"), "--wait", "--wait-for-jobs",
		"--set=events.fullnameOverride=events,events.replicas=1")
	for service, count := range map[string]int{name: 3, "events": 1} {
		eventually(t, func() error {
			pods := r.kubectl("get", "endpointslices", "--selector=kubernetes.io/service-name="+service,
				"--output=jsonpath={.items[*].endpoints[*].targetRef.name}")
			if len(strings.Fields(pods)) != count || strings.Count(pods, service) != count {
				return fmt.Errorf("the Service %s selects %s", service, pods)
			}
			return nil
		})
	}
	w.step("remove the second cluster", 3, func() { r.helm("upgrade", parentOf(t, os.Getenv("CHART"), version, "main"), "--wait") })
}
