package interop

import (
	"bufio"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"

	"github.com/creack/pty"
	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
)

// stored is an object as an API server stores it.
func stored(kind string, object interface{ Marshal() ([]byte, error) }) string {
	envelope := runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: "v1", Kind: kind}, Raw: must(object.Marshal())}
	return "k8s\x00" + string(must(envelope.Marshal()))
}

func pod(image string) string {
	return stored("Pod", &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Name: "web", Labels: map[string]string{"app": "web"}, CreationTimestamp: metav1.Unix(60, 0)},
		Spec: corev1.PodSpec{Containers: []corev1.Container{{
			Image:         image,
			Resources:     corev1.ResourceRequirements{Limits: corev1.ResourceList{"memory": resource.MustParse("1Gi")}},
			LivenessProbe: &corev1.Probe{ProbeHandler: corev1.ProbeHandler{TCPSocket: &corev1.TCPSocketAction{Port: intstr.FromInt32(80)}}},
		}}},
	})
}

func secret(password string) string {
	annotated := metav1.ObjectMeta{Name: "db", Annotations: map[string]string{"last-applied": password}}
	return stored("Secret", &corev1.Secret{ObjectMeta: annotated, Data: map[string][]byte{"password": []byte(password)}})
}

func TestThePastIsShownAndBroughtBackFromHistoryAndFromTheBackup(t *testing.T) {
	t.Parallel()
	b, ctx := startBackedUp(t, 1, "", nil), deadline(t)
	put := func(key, value string, options ...clientv3.OpOption) {
		must(b.client.Put(ctx, "/registry/"+key, value, options...))
	}
	shop := map[string]string{
		"namespaces/shop": "n", "pods/shop/web": pod("web:1"), "secrets/shop/db": secret("sesame"), "services/specs/shop/web": "s",
		"example.org/widgets/shop/w":       `{"spec":{"size":1}}`,
		"persistentvolumeclaims/shop/data": stored("PersistentVolumeClaim", &corev1.PersistentVolumeClaim{Spec: corev1.PersistentVolumeClaimSpec{VolumeName: "pv-1"}}),
	}
	for n := range 150 {
		shop[fmt.Sprint("configmaps/shop/", n)] = "c"
	}
	for key, value := range shop {
		put(key, value)
	}
	lease := must(b.client.Grant(ctx, 600))
	put("events/shop/e", "e", clientv3.WithLease(lease.ID))
	others := []string{"pods/shopping/web", "namespaces/shopping", "example.org/shop/of-no-namespace", "health"}
	for _, key := range others {
		put(key, "before")
	}
	then := b.instant()
	tool, withBackup := b.Tool(), b.Tool(b.from...)
	mishap := func() {
		put("pods/shop/web", pod("web:2"))
		put("secrets/shop/db", secret("sesame2"))
		put("pods/shop/new", "new")
		for _, prefix := range []string{"configmaps/", "namespaces/shop", "services/", "example.org/", "persistentvolumeclaims/"} {
			must(b.client.Delete(ctx, "/registry/"+prefix, clientv3.WithPrefix()))
		}
		for _, key := range others {
			put(key, "after")
		}
	}
	isUndone := func() {
		t.Helper()
		for key, value := range shop {
			expect(t, key, string(must(b.client.Get(ctx, "/registry/"+key)).Kvs[0].Value), value)
		}
		for _, key := range others {
			expect(t, key, string(must(b.client.Get(ctx, "/registry/"+key)).Kvs[0].Value), "after")
		}
	}
	must(b.client.Revoke(ctx, lease.ID))
	mishap()

	history := must(tool.Do("history", "/registry/pods/shop/web"))
	contains(t, history, "Z: created\n", "+ metadata.labels.app: web\n", "creationTimestamp: 1970-01-01T00:01:00Z", "limits.memory: 1Gi\n",
		"livenessProbe.tcpSocket.port: 80\n", ": version 2\n    - spec.containers[0].image: web:1\n    + spec.containers[0].image: web:2\n")
	diff := must(tool.Do("diff", "--from="+then, "--namespace=shop"))
	contains(t, diff, "created  /registry/pods/shop/new", "deleted  /registry/example.org/widgets/shop/w\n    - {\"spec\":{\"size\":1}}\n", "changed  /registry/secrets/shop/db")
	hidden := must(tool.Do("history", "/registry/secrets/shop/db"))
	contains(t, hidden, "data.password: (hidden)", "+ data.password: (hidden, changed)")
	expect(t, "a secret is shown", strings.Contains(diff+hidden, "sesame"), false)

	undo := []string{"--namespace=shop", "--to=" + then}
	before := b.shipped()
	contains(t, refusal(tool.Do("undo", undo...)), "has expired, as Kubernetes intends", "its volume pv-1 is gone", "--delete-new", "pass -y")
	expect(t, "the revision without consent", b.shipped(), before)
	contains(t, must(tool.Do("undo", append(undo, "-y")...)), "Keys reverted: 156.")
	isUndone()

	mishap()
	must(b.client.Compact(ctx, b.shipped()))
	contains(t, refusal(tool.Do("undo", undo...)), "has been compacted, so a backup is required")
	contains(t, must(withBackup.Do("history", "/registry/services/specs/shop/web", "--since="+then)), "Z: deleted\n", "Z: created\n    + s\n")
	contains(t, must(withBackup.Do("undo", append(undo, "-y", "--delete-new")...)), "(from the backup)", "Keys reverted: 157.")
	isUndone()
	expect(t, "the new key", must(b.client.Get(ctx, "/registry/pods/shop/new")).Count, int64(0))
}

func TestUndoLeavesAloneWhatChangesMeanwhile(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1, "--max-txn-ops=4"), deadline(t)
	client := newClient(t, c.Endpoints()...)
	var then int64
	for n := range 200 {
		then = must(client.Put(ctx, fmt.Sprintf("k/%03d", n), "old")).Header.Revision
	}
	must(client.Delete(ctx, "k/", clientv3.WithPrefix()))

	// The prompt comes after the plan and before the first write.
	tool := c.Tool()
	undo := exec.CommandContext(ctx, tool.Binary, append([]string{"undo", "--prefix=k/", fmt.Sprint("--to=", then)}, tool.Flags...)...)
	terminal := must(pty.Start(undo))
	defer terminal.Close()
	screen := bufio.NewReader(terminal)
	for !strings.HasSuffix(must(screen.ReadString('?')), "Continue?") {
	}
	must(client.Put(ctx, "k/199", "newer"))
	must(terminal.WriteString("y\n"))
	// A terminal ends with an error instead of EOF.
	output, _ := io.ReadAll(screen)
	contains(t, refusal(string(output), undo.Wait()), "Keys reverted: 199.", "concurrent changes: k/199")
	expect(t, "its value", string(must(client.Get(ctx, "k/199")).Kvs[0].Value), "newer")
}
