package helm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"orrery.invalid/tests/output"
)

func TestLifecycle(t *testing.T) {
	r := newRelease(t, "lifecycle")
	start := time.Now()
	notes := r.deploy()
	w := r.startWriter(r.credentials("client"))
	w.awaitWrite()
	output.PrintFigure("helm install until a write over TLS", time.Since(start), "<", 30*time.Second, "s")
	w.step("install", 3, func() {})
	checkInstallation(r, notes)

	first := r.pods("metadata.uid")[0]
	for _, replicas := range []int{5, 3, 1, 3} {
		w.step(fmt.Sprintf("scale to %d", replicas), replicas, func() { r.scale(replicas) })
		if restarts := r.pods("status.containerStatuses[0].restartCount"); slices.Max(restarts) != "0" {
			t.Fatalf("containers restarted: %v", restarts)
		}
	}
	if r.pods("metadata.uid")[0] != first {
		t.Fatal("scaling replaced a pod that was kept")
	}
	w.step("scale to 0 and back", 3, func() {
		r.scale(0)
		r.awaitNoPods()
		r.scale(3)
	})
	w.step("uninstall and install", 3, func() {
		r.helm("uninstall", "--wait")
		r.awaitNoPods()
		r.scale(3)
	})
	w.step("kill all pods", 3, func() {
		for _, id := range r.pods("status.containerStatuses[0].containerID") {
			id = strings.TrimPrefix(id, "containerd://")
			run(t, "", "ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL", id)
		}
		r.deletePods(memberPods)
	})
	w.step("lose the first volume", 3, func() {
		lost := w.memberID(0)
		r.loseVolumes(0)
		eventually(t, func() error {
			if id := w.memberID(0); id == 0 || id == lost {
				return errors.New("the member was not replaced")
			}
			return nil
		})
	})
}

// checkInstallation runs the commands from the notes and `helm test`, and checks who has access.
func checkInstallation(r *release, notes string) {
	t := r.t
	lines := strings.Split(strings.TrimSpace(notes), "\n")
	status, put := strings.Fields(lines[len(lines)-2]), strings.Fields(lines[len(lines)-1])
	t.Log("\n" + run(t, "", status...))
	if output := run(t, "", put...); !slices.Contains(put, "etcdctl") || output != "OK\n" {
		t.Fatalf("the last line of the notes, %v, printed %q", put, output)
	}
	r.helm("test")

	peer := r.credentials("client")
	peer.Certificates = r.credentials("peer").Certificates
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	if _, err := r.connect(peer).Get(ctx, "greeting"); err == nil {
		t.Fatal("the client port accepts a certificate of the peer CA")
	}
	if _, err := r.tryKubectl("exec", name+"-0", "--", "sh", "-c", "true"); err == nil {
		t.Fatal("the pod has a shell")
	}
	if mounts := r.pods("spec.containers[0].volumeMounts[*].mountPath"); strings.Contains(fmt.Sprint(mounts), "serviceaccount") {
		t.Fatalf("the pod has an API token: %v", mounts)
	}
	if rights := r.kubectl("get", "roles,rolebindings", "--output=name"); rights != "" {
		t.Fatalf("the setup job's rights remain: %s", rights)
	}
	if allowed := r.kubectl("get", "pdb", name, "--output=jsonpath={.status.disruptionsAllowed}"); allowed != "1" {
		t.Fatalf("the disruption budget allows %q evictions", allowed)
	}
}

func TestUpgradeFromThePreviousRelease(t *testing.T) {
	r := newRelease(t, "upgrade")
	r.deploy("--wait", "--set=image.tag=0.3.0-previous")
	w := r.startWriter(r.credentials("client"))
	w.step("install the previous release", 3, func() {})
	w.step("upgrade", 3, func() {
		r.scale(3)
		r.kubectl("rollout", "status", "statefulset", name)
	})
	if images := r.pods("spec.containers[0].image"); strings.Contains(fmt.Sprint(images), "previous") {
		t.Fatalf("the pods run %v", images)
	}
	w.step("scale to 1", 1, func() { r.scale(1) })
}

func TestWithoutTLS(t *testing.T) {
	r := newRelease(t, "plain")
	w := r.startWriter(nil)
	for _, replicas := range []int{1, 2} {
		w.step(fmt.Sprintf("scale to %d", replicas), replicas, func() {
			r.deploy("--wait", fmt.Sprintf("--set=tls.enabled=false,replicas=%d", replicas))
		})
	}
}
