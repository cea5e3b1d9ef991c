package helm

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// name is the name of every release, and so the prefix of its resources.
const name = "orrery"

// memberPods selects the pods of the StatefulSet.
const memberPods = "--selector=app.kubernetes.io/component=member"

// release is a Helm release in a namespace that enforces the `restricted` pod standard.
type release struct {
	t         *testing.T
	namespace string
}

// newRelease prepares a namespace and empty volumes, but does not install the chart.
func newRelease(t *testing.T, namespace string) *release {
	r := &release{t, namespace}
	r.apply(`{apiVersion: v1, kind: Namespace, metadata: {name: %s,
		labels: {pod-security.kubernetes.io/enforce: restricted}}}`, namespace)
	r.addVolumes("data", "ReadWriteOnce", 8)
	t.Cleanup(func() {
		if t.Failed() {
			for _, command := range [][]string{
				{"get", "pods,pvc,jobs", "--output=wide"},
				{"get", "events", "--field-selector=type=Warning"},
				{"logs", "--selector=app.kubernetes.io/name=orrery", "--prefix", "--tail=30", "--ignore-errors"},
			} {
				t.Log(r.tryKubectl(command...))
			}
		}
		r.kubectl("delete", "statefulsets,jobs", "--all")
		r.kubectl("delete", "pods", "--all", "--force")
	})
	return r
}

func (r *release) apply(format string, arguments ...any) {
	r.t.Helper()
	manifest := "---\n" + strings.ReplaceAll(fmt.Sprintf(format, arguments...), "\t", " ")
	run(r.t, manifest, "kubectl", "apply", "--namespace", r.namespace, "--filename=-")
}

// addVolumes stands in for a provisioner. A volume is never bound twice.
func (r *release) addVolumes(purpose, mode string, count int) {
	var volumes []string
	for i := range count {
		volume := fmt.Sprintf("%s-%s-%d", r.namespace, purpose, i)
		path := filepath.Join(os.Getenv("WORK"), "volumes", volume)
		// fsGroup does not apply to host paths.
		run(r.t, "", "install", "--directory", "--mode=777", path)
		volumes = append(volumes, fmt.Sprintf(`{apiVersion: v1, kind: PersistentVolume, metadata: {name: %s},
			spec: {capacity: {storage: 8Gi}, accessModes: [%s], hostPath: {path: %s}}}`, volume, mode, path))
	}
	r.apply("%s", strings.Join(volumes, "\n---\n"))
}

func (r *release) tryKubectl(arguments ...string) (string, error) {
	return try("", append([]string{"kubectl", "--namespace", r.namespace}, arguments...)...)
}

func (r *release) kubectl(arguments ...string) string {
	r.t.Helper()
	return run(r.t, "", append([]string{"kubectl", "--namespace", r.namespace}, arguments...)...)
}

func (r *release) helm(command string, arguments ...string) string {
	r.t.Helper()
	common := []string{"helm", command, name, "--namespace", r.namespace, "--timeout", patience.String()}
	return run(r.t, "", append(common, arguments...)...)
}

// deploy installs or upgrades the release with the default values and the given flags.
func (r *release) deploy(flags ...string) string {
	r.t.Helper()
	return r.helm("upgrade", append([]string{os.Getenv("CHART"), "--install", "--reset-values"}, flags...)...)
}

// scale sets the number of replicas, and waits until Helm reports success.
func (r *release) scale(replicas int) {
	r.t.Helper()
	r.deploy("--wait", "--set=replicas="+strconv.Itoa(replicas))
}

// pods returns one field of each member's pod.
func (r *release) pods(field string) []string {
	r.t.Helper()
	return strings.Fields(r.kubectl("get", "pods", memberPods, "--output=jsonpath={.items[*]."+field+"}"))
}

func (r *release) awaitNoPods() {
	r.t.Helper()
	eventually(r.t, func() error {
		if pods := r.pods("metadata.name"); len(pods) > 0 {
			return fmt.Errorf("%v still exist", pods)
		}
		return nil
	})
}

// deletePods deletes pods, given by name or by a selector, and waits until they are gone. kubectl's own wait can miss
// the deletion of a pod that the StatefulSet replaces at once (kubernetes/kubernetes#135562).
func (r *release) deletePods(pods ...string) {
	r.t.Helper()
	uids := []string{"get", "pods", "--no-headers", "--output=custom-columns=:metadata.uid"}
	deleted := strings.Fields(r.kubectl(slices.Concat(uids, pods)...))
	r.kubectl(append([]string{"delete", "pods", "--wait=false"}, pods...)...)
	eventually(r.t, func() error {
		for uid := range strings.FieldsSeq(r.kubectl(uids...)) {
			if slices.Contains(deleted, uid) {
				return fmt.Errorf("the pod with the UID %s still exists", uid)
			}
		}
		return nil
	})
}

// loseVolumes deletes the claims and pods with these ordinals. The StatefulSet replaces them.
func (r *release) loseVolumes(ordinals ...int) {
	r.t.Helper()
	claims, pods := []string{"delete", "--wait=false", "pvc"}, []string{}
	for _, ordinal := range ordinals {
		claims = append(claims, fmt.Sprintf("data-%s-%d", name, ordinal))
		pods = append(pods, fmt.Sprintf("%s-%d", name, ordinal))
	}
	r.kubectl(claims...)
	r.deletePods(pods...)
}

// credentials reads one of the release's certificates: client, server or peer.
func (r *release) credentials(kind string) *tls.Config {
	r.t.Helper()
	var secret struct{ Data map[string][]byte }
	if err := json.Unmarshal([]byte(r.kubectl("get", "secret", name+"-"+kind, "--output=json")), &secret); err != nil {
		r.t.Fatal(err)
	}
	pair, err := tls.X509KeyPair(secret.Data["tls.crt"], secret.Data["tls.key"])
	if err != nil {
		r.t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(secret.Data["ca.crt"])
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}}
}

// service is the address of the client service.
func (r *release) service() string {
	return fmt.Sprintf("%s.%s.svc.cluster.local:2379", name, r.namespace)
}
