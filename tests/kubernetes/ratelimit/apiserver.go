package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"

	"orrery.invalid/tests/kubernetes/plane"
)

const (
	nodes, noisyClients = 100, 50
	// So small that an API server on two cores can want far more.
	apiServerBudget = 2000
)

// measureAPIServer has a control plane's clients update objects of 10 KB and list them from the store, for twice as
// long as a node may be silent.
func measureAPIServer(ctx context.Context, s *store) error {
	shown, err := s.authority.Issue("api-server")
	if err != nil {
		return err
	}
	p, err := plane.Start(ctx, plane.Config{
		Binaries: s.binaries, Home: s.home, APIServers: 1, Nodes: nodes,
		Storage: plane.Storage{Endpoints: s.Endpoints(), Bundle: s.authority.Bundle(), Client: shown, Prefix: "/clusters/shop"},
	})
	if err != nil {
		return err
	}
	defer p.Stop()
	client, err := p.Clientset(0)
	if err = errors.Join(err, s.give("api-server", apiServerBudget)); err != nil {
		return err
	}
	updatesBefore, err := leaseUpdates(ctx, client)
	if err != nil {
		return err
	}
	var failed atomic.Int64
	count := func(err error) {
		if err != nil && failed.Add(1) <= 3 {
			log.Print("a request has failed: ", err)
		}
	}
	end, all := time.Now().Add(2*s.time), sync.WaitGroup{}
	for n := range noisyClients {
		all.Go(func() {
			maps, name := client.CoreV1().ConfigMaps("default"), metav1.ObjectMeta{Name: fmt.Sprint("noise-", n)}
			own, err := maps.Create(ctx, &corev1.ConfigMap{ObjectMeta: name}, metav1.CreateOptions{})
			for round := 0; err == nil && time.Now().Before(end); round++ {
				own.Data = map[string]string{"text": fmt.Sprint(round, strings.Repeat("v", 10_000))}
				if own, err = maps.Update(ctx, own, metav1.UpdateOptions{}); err == nil && round%10 == 0 {
					// Events are not cached.
					_, err = client.CoreV1().Events("").List(ctx, metav1.ListOptions{})
				}
			}
			count(err)
		})
	}
	notReady, longest := map[string]bool{}, time.Duration(0)
	for round := 0; time.Now().Before(end); round++ {
		for _, line := range []string{"get pods -A", fmt.Sprint("create configmap by-hand-", round), fmt.Sprint("delete configmap by-hand-", round)} {
			begun := time.Now()
			count(kubectl(ctx, p, line))
			longest = max(longest, time.Since(begun))
		}
		listed, err := client.CoreV1().Nodes().List(ctx, metav1.ListOptions{})
		count(err)
		for _, node := range listed.Items {
			if !plane.IsReady(node) {
				notReady[node.Name] = true
			}
		}
	}
	all.Wait()
	// A node that was not ready between two looks has left an event.
	events, err := client.CoreV1().Events("").List(ctx, metav1.ListOptions{FieldSelector: "reason=NodeNotReady"})
	for _, event := range events.Items {
		notReady[event.InvolvedObject.Name] = true
	}
	used, unshown := s.tool.Throughput("show")
	log.Printf("kubectl took %v at most\n%s", longest, used)
	row("API server: errors in kubectl and other clients", failed.Load(), "<=", 0, "")
	row(fmt.Sprintf("API server: NotReady nodes, of %d", nodes), len(notReady), "<=", 0, "")
	updates, uncounted := leaseUpdates(ctx, client)
	heartbeats, noHeartbeats := s.usageOf("system/heartbeats")
	others, noOthers := s.usageOf("EtcdDB/api-server")
	if err := errors.Join(uncounted, noHeartbeats, noOthers); err != nil {
		return err
	}
	row("API server: throttled requests", int(others.Throttled), ">", 0, "")
	row("API server: throttled heartbeats and leader elections", int(heartbeats.Throttled), "<=", 0, "")
	row("API server: recognized heartbeats per Lease update", heartbeats.Requests/(updates-updatesBefore), ">=", 1, "x")
	if ended := p.Failed(); len(ended) > 0 {
		return errors.New(strings.Join(ended, "; "))
	}
	return errors.Join(err, unshown)
}

// leaseUpdates is how many updates of Leases the API server has sent to the store, by its own metrics.
func leaseUpdates(ctx context.Context, client kubernetes.Interface) (float64, error) {
	text, err := client.CoreV1().RESTClient().Get().AbsPath("/metrics").DoRaw(ctx)
	found := regexp.MustCompile(`(?m)^etcd_requests_total\{.*operation="update".*"leases.*\} (\S+)$`).FindSubmatch(text)
	if found == nil {
		return 0, errors.Join(err, errors.New("the API server has updated no Lease"))
	}
	return strconv.ParseFloat(string(found[1]), 64)
}

func kubectl(ctx context.Context, p *plane.Plane, line string) error {
	arguments := append(strings.Fields(line), "--kubeconfig="+p.APIServers[0].Kubeconfig, "--cache-dir="+p.Home()+"/kubectl")
	if output, err := exec.CommandContext(ctx, p.Kubectl(), arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("kubectl %s: %w: %s", line, err, output)
	}
	return nil
}
