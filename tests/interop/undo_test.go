package interop

import (
	"fmt"
	"math/big"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

func service(ip string, nodePort int32) string {
	ports := []corev1.ServicePort{{Port: 80, NodePort: nodePort}}
	return stored("Service", &corev1.Service{Spec: corev1.ServiceSpec{ClusterIP: ip, ClusterIPs: []string{ip}, Ports: ports}})
}

// nodePorts is the API servers' record of these allocated ports.
func nodePorts(ports ...int) string {
	bits := new(big.Int)
	for _, port := range ports {
		bits.SetBit(bits, port-30000, 1)
	}
	return stored("RangeAllocation", &corev1.RangeAllocation{Range: "30000-32767", Data: bits.Bytes()})
}

func TestUndoGivesNoAddressOrPortToTwoObjects(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), deadline(t)
	client := newClient(t, c.Endpoints()...)
	put := func(key, value string) int64 { return must(client.Put(ctx, "/registry/"+key, value)).Header.Revision }
	get := func(key string) (value string) {
		for _, kv := range must(client.Get(ctx, "/registry/"+key)).Kvs {
			value = string(kv.Value)
		}
		return value
	}
	reserves := func(ports ...int) {
		t.Helper()
		decode := func(value string) string {
			var envelope runtime.Unknown
			var ports corev1.RangeAllocation
			check(t, envelope.Unmarshal([]byte(value[4:])))
			check(t, ports.Unmarshal(envelope.Raw))
			return fmt.Sprint(envelope.Kind, ports.Range, ports.Data)
		}
		expect(t, "the reserved ports", decode(get("ranges/servicenodeports")), decode(nodePorts(ports...)))
	}
	put("services/specs/shop/free", service("10.96.0.1", 32081))
	put("services/specs/shop/headless", service("None", 0))
	put("services/specs/shop/ip", service("10.96.0.2", 0))
	put("services/specs/shop/port", service("10.96.0.3", 30003))
	put("services/specs/shop/renamed", service("10.96.0.4", 0))
	put("ipaddresses/10.96.0.2", "of shop/ip")
	put("minions/a", `{"spec":{"podCIDR":"10.244.1.0/24"}}`)
	then := fmt.Sprint("--to=", put("ranges/servicenodeports", nodePorts(30003, 32081)))
	must(client.Delete(ctx, "/registry/", clientv3.WithPrefix()))
	put("services/specs/blog/headless", service("None", 0))
	put("services/specs/blog/ip", `{"spec":{"clusterIPs":["fd00::2","10.96.0.2"]}}`)
	put("services/specs/blog/port", service("10.96.0.9", 30003))
	put("services/specs/shop/successor", service("10.96.0.4", 0))
	put("ipaddresses/10.96.0.2", "of blog/ip")
	put("minions/b", `{"spec":{"podCIDRs":["10.244.1.0/24"]}}`)
	put("ranges/servicenodeports", nodePorts(30003, 30009))

	contains(t, refusal(c.Tool().Do("undo", then, "-y", "--namespace=shop", "--delete-new")), "Keys reverted: 4.",
		"its cluster IP 10.96.0.2 now belongs to /registry/services/specs/blog/ip", "its node port 30003 now belongs to /registry/services/specs/blog/port")
	expect(t, "the Services in conflict", get("services/specs/shop/ip")+get("services/specs/shop/port"), "")
	expect(t, "a Service whose successor is deleted", get("services/specs/shop/renamed"), service("10.96.0.4", 0))
	reserves(30003, 30009, 32081)

	// The newer objects are kept, so the records of what they hold must be kept too.
	contains(t, refusal(c.Tool().Do("undo", then, "-y", "--prefix=/registry/")), "its pod CIDR 10.244.1.0/24 now belongs to /registry/minions/b")
	expect(t, "the address", get("ipaddresses/10.96.0.2"), "of blog/ip")
	reserves(30003, 30009, 32081)

	must(c.Tool().Do("undo", then, "-y", "--prefix=/registry/", "--delete-new"))
	expect(t, "a Service without a conflict", get("services/specs/shop/port"), service("10.96.0.3", 30003))
}

func TestUndoFailsIfALeaseIsGone(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), deadline(t)
	client := newClient(t, c.Endpoints()...)
	lease := must(client.Grant(ctx, 600)).ID
	must(client.Put(ctx, "app/leased", "v", clientv3.WithLease(lease)))
	undo := []string{"--prefix=app/", "-y", fmt.Sprint("--to=", must(client.Put(ctx, "app/plain", "v")).Header.Revision)}
	must(client.Revoke(ctx, lease))
	must(client.Delete(ctx, "app/plain"))
	const reason = "Error: cannot be restored: its lease has expired or was revoked: app/leased"
	contains(t, refusal(c.Tool().Do("undo", undo...)), "Keys reverted: 1.", reason)
	// Nothing is left to write.
	contains(t, refusal(c.Tool().Do("undo", undo...)), reason)

	// An API server renews its address with a new lease all the time.
	lease = must(client.Grant(ctx, 600)).ID
	written := must(client.Put(ctx, "/registry/masterleases/10.0.0.1", "v", clientv3.WithLease(lease)))
	must(client.Revoke(ctx, lease))
	must(c.Tool().Do("undo", "--prefix=/registry/", "-y", fmt.Sprint("--to=", written.Header.Revision)))
}

func TestHistoryShowsNoChangeThatItDoesNotKnow(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), deadline(t)
	client := newClient(t, c.Endpoints()...)
	for _, value := range []string{`{"a":[]}`, `{"a":[{}]}`, "{\"a\":[{}]}\t"} {
		must(client.Put(ctx, "k", value))
	}
	contains(t, must(c.Tool().Do("history", "k", "--since=3")), "version 2\n    - {\"a\":[]}\n    + {\"a\":[{}]}\n", "+ {\"a\":[{}]}⟨TAB⟩\n")
	must(client.Compact(ctx, 3))
	contains(t, must(c.Tool().Do("history", "k")), "this is the whole value)\n      {\"a\":[{}]}\n")
	expect(t, "a missing key", strings.HasPrefix(must(c.Tool().Do("history", "k ")), `There is no key "k ".`), true)
}
