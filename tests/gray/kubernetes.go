package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/output"
)

const (
	// Longer than the 50 s without a heartbeat after which a node becomes NotReady.
	kubernetesFaultTime = 60 * time.Second
	// The time that the controller manager gets to mark nodes after the fault.
	kubernetesSettleTime = 10 * time.Second
	kubernetesNodes      = 20
	apiRequestInterval   = 50 * time.Millisecond
)

// These programs exit when they lose the lease of the same name.
var leaseHolders = []string{"kube-controller-manager", "kube-scheduler"}

var kubernetesHead = []string{"fault under Kubernetes", "failed, %", "p99, s", "leases lost", "nodes NotReady"}

var kubernetesFaults = []fault{
	{name: "kubernetes-isolated", inject: isolateLeader},
	{name: "kubernetes-disk-hung", inject: func(c *cluster) { hangLeaderDisk(c); c.addLoad(50, 40_000) }},
	{name: "kubernetes-restart-behind", prepare: leaveFollowerBehind(2e6), inject: startFollower},
}

// runKubernetes measures the fault with a control plane as the client.
func (f fault) runKubernetes(c *cluster) (cells []string, verdict string) {
	c.startInMemory()
	defer c.close()
	home := c.logPrefix + "-plane"
	check(os.RemoveAll(home))
	check(os.Mkdir(home, 0o700))
	p := must(plane.Start(context.Background(), plane.Config{
		Binaries: *kubernetesBinaries, Home: home, Storage: plane.Storage{Endpoints: c.Endpoints()}, APIServers: 1, Nodes: kubernetesNodes,
	}))
	defer p.Stop()
	client := must(p.Clientset(0))
	for _, name := range leaseHolders {
		retry(func(ctx context.Context) (any, error) {
			return client.CoordinationV1().Leases(metav1.NamespaceSystem).Get(ctx, name, metav1.GetOptions{})
		})
	}
	// Published by a controller, so the controllers have started.
	retry(func(ctx context.Context) (any, error) { return getConfigMap(ctx, client) })
	readyBefore := readySince(client)
	c.findRoles()
	if f.prepare != nil {
		f.prepare(c)
	}

	c.logStart()
	f.inject(c)
	r := requestConfigMaps(client)
	c.heal()
	time.Sleep(kubernetesSettleTime)
	log.Printf("%d API requests, %d failed%s", r.requests, r.failed, r.failureLines())
	if failures := p.Failed(); len(failures) > 0 {
		log.Fatal(failures)
	}

	lostLeases, notReady := 0, kubernetesNodes
	for _, name := range leaseHolders {
		lostLeases += p.Restarts(name)
	}
	for node, since := range readySince(client) {
		if since.Equal(readyBefore[node]) {
			notReady--
		}
	}
	cells = []string{fmt.Sprintf("%.1f", r.failedPercent()), seconds(r.p99), fmt.Sprint(lostLeases), fmt.Sprint(notReady)}
	return cells, output.Verdict(lostLeases+notReady == 0)
}

// readySince returns when each ready node last became ready. A change reveals that it was NotReady in between.
func readySince(client *kubernetes.Clientset) map[string]time.Time {
	since := map[string]time.Time{}
	nodes := retry(func(ctx context.Context) (*corev1.NodeList, error) {
		return client.CoreV1().Nodes().List(ctx, metav1.ListOptions{})
	})
	for _, node := range nodes.Items {
		for _, condition := range node.Status.Conditions {
			if condition.Type == corev1.NodeReady && condition.Status == corev1.ConditionTrue {
				since[node.Name] = condition.LastTransitionTime.Time
			}
		}
	}
	return since
}

func getConfigMap(ctx context.Context, client *kubernetes.Clientset) (*corev1.ConfigMap, error) {
	return client.CoreV1().ConfigMaps(metav1.NamespaceDefault).Get(ctx, "kube-root-ca.crt", metav1.GetOptions{})
}

// requestConfigMaps creates and gets objects for the duration of the fault. Both requests reach the store.
func requestConfigMaps(client *kubernetes.Clientset) result {
	requesting, cancel := context.WithTimeout(context.Background(), kubernetesFaultTime)
	defer cancel()
	var mutex sync.Mutex
	h, epoch := history{end: kubernetesFaultTime}, time.Now()
	atRate(requesting, apiRequestInterval, func(n int) {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		defer cancel()
		r := request{kind: "get", start: time.Since(epoch)}
		if rand.N(2) == 0 {
			_, r.err = getConfigMap(ctx, client)
		} else {
			r.kind = "create"
			object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("measured-", n)}}
			_, r.err = client.CoreV1().ConfigMaps(metav1.NamespaceDefault).Create(ctx, object, metav1.CreateOptions{})
		}
		mutex.Lock()
		defer mutex.Unlock()
		r.end = time.Since(epoch)
		h.requests = append(h.requests, r)
	})
	return h.summarize(time.Since(epoch))
}
