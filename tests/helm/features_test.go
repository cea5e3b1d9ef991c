package helm

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestAuthenticationAuditAndZones(t *testing.T) {
	run(t, "", "kubectl", "label", "node", "node", "topology.kubernetes.io/zone=north-1")
	t.Cleanup(func() { run(t, "", "kubectl", "label", "node", "node", "topology.kubernetes.io/zone-") })
	for _, tls := range []string{"false", "true"} {
		t.Run("tls="+tls, func(t *testing.T) {
			r := newRelease(t, "auth-"+tls)
			for _, replicas := range []string{"2", "1"} {
				r.deploy("--wait", "--wait-for-jobs", "--set=tls.enabled="+tls+",replicas="+replicas,
					"--set=auth.enabled=true,audit.enabled=true,audit.stdout=true,audit.reads={/secret},zones.region=north")
			}
			r.helm("test")
			r.apply(`{apiVersion: v1, kind: Secret, metadata: {name: wrong}, stringData: {password: wrong}}`)
			change := map[string]string{"false": "auth.enabled=false", "true": "auth.rootPasswordSecret=wrong"}[tls]
			r.expectRejection("reject the credentials", "upgrade", os.Getenv("CHART"), "--reuse-values", "--set="+change)
			for command, expected := range map[string]string{"etcdctl auth status": "Status: true", "orrery region list -w json": "north-1"} {
				if output := r.exec(strings.Fields(command)...); !strings.Contains(output, expected) {
					t.Errorf("%s does not print %q:\n%s", command, expected, output)
				}
			}
			r.exec("etcdctl", "get", "/secret/read")
			eventually(t, func() error {
				if logs := r.kubectl("logs", name+"-0"); !strings.Contains(logs, `"/secret/read"`) {
					return fmt.Errorf("the read is not logged:\n%s", logs)
				}
				return nil
			})
		})
	}
}

func TestDrillReadsAnotherReleasesBackup(t *testing.T) {
	r := newProduction(t, "drill")
	r.deploy("--wait", "--set=replicas=1,"+production)
	r.exec("etcdctl", "put", "greeting", "hello")
	w := r.startWriter(r.credentials("client"))
	w.awaitWrite()
	run(t, "", "helm", "install", "drill", os.Getenv("CHART"), "--namespace", r.namespace, "--wait", fmt.Sprintf(
		"--set=replicas=1,encryption.enabled=true,restore=%d,restoreFrom.existingClaim=backup,restoreFrom.keySecret=%s-backup-key",
		w.awaitBackup(), name))
	if value := r.kubectl("exec", "drill-orrery-0", "--", "etcdctl", "get", "greeting"); value != "greeting\nhello\n" {
		t.Fatalf("the drill has %q", value)
	}
}

// No driver enlarges the host path, so this shows only that Kubernetes and Helm accept the manual's steps.
func TestVolumeExpansion(t *testing.T) {
	const values, larger = "--set=replicas=1,persistence.storageClass=expandable", "--set=persistence.size=16Gi"
	r := newRelease(t, "expansion")
	r.apply(`{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: expandable},
		provisioner: orrery.invalid/none, allowVolumeExpansion: true}`)
	r.kubectl("patch", "pv", "expansion-data-0", `--patch={"spec": {"storageClassName": "expandable"}}`)
	r.deploy("--wait", values)
	w, pods := r.startWriter(r.credentials("client")), r.pods("metadata.uid")
	r.expectRejection("--cascade=orphan", "upgrade", os.Getenv("CHART"), values, larger)
	w.step("expand", 1, func() {
		r.kubectl("patch", "pvc", "data-"+name+"-0", `--patch={"spec": {"resources": {"requests": {"storage": "16Gi"}}}}`)
		r.kubectl("delete", "statefulset", name, "--cascade=orphan")
		r.deploy("--wait", values, larger)
	})
	if !slices.Equal(pods, r.pods("metadata.uid")) {
		t.Fatal("the member was restarted")
	}
}
