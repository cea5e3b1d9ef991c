package kubeadm

import (
	"os"
	"regexp"
	"slices"
	"testing"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Kubernetes authenticates by certificates alone, and its own audit log does not see what goes around it.
func TestBlameNamesWhoWentAroundTheAPIServer(t *testing.T) {
	etcdctl, orrery := tool(t, "ETCD_BIN", "etcdctl"), os.Getenv("ORRERY_BIN")
	nodes := etcdNodes(t, orrery, 1)
	pki := nodes[0].pki
	as := func(program string, arguments ...string) string {
		return run(t, program, slices.Concat(arguments, []string{"--endpoints=" + nodes[0].clientURL(),
			"--cacert=" + pki.file("etcd/ca.crt"), "--cert=" + pki.file("etcd/healthcheck-client.crt"),
			"--key=" + pki.file("etcd/healthcheck-client.key")})...)
	}
	as(orrery, "audit", "enable")
	api := newAPIServer(t, nodes)
	api.up()
	c := newContents(t, api)
	c.create(1)
	for _, name := range []string{"kept", "lost"} {
		_, err := c.client.CoreV1().ConfigMaps(namespace).Create(deadline(t), c.configMap(name), meta.CreateOptions{FieldManager: "deployer"})
		check(t, err)
	}
	prefix := "/registry/configmaps/" + namespace + "/"
	as(etcdctl, "del", prefix+"lost")

	blame := as(orrery, "blame", "--prefix", prefix)
	t.Log("\n" + blame)
	for _, row := range []string{
		`/kept +created .* certificate kube-apiserver-etcd-client, manager deployer +127\.[0-9.]+:\d+`,
		`/lost +deleted .* certificate kube-etcd-healthcheck-client +127\.[0-9.]+:\d+`,
	} {
		expect(t, row, regexp.MustCompile(row).MatchString(blame), true)
	}
}
