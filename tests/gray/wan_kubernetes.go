package main

import (
	"context"
	"fmt"
	"os"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"orrery.invalid/tests/kubernetes/plane"
	"orrery.invalid/tests/members"
	"orrery.invalid/tests/output"
)

const apiSamples = 100

// compareAPIServers measures a kube-apiserver in the region that is farthest from the leader.
func compareAPIServers(c *cluster) {
	baseline := c.forMode(etcdMode)
	ours, theirs := apiLatencies(c, "commit-wait"), apiLatencies(baseline, etcdMode)
	for at, name := range []string{"GET", "consistent LIST"} {
		what := "apiserver: median " + name
		printFigure(what+", Orrery", fmt.Sprintf("%.1f", ours[at]), "ms", false, nil)
		printFigure(what+", etcd", fmt.Sprintf("%.1f", theirs[at]), "ms", false, nil)
		output.PrintFigure(what+", ratio", fmt.Sprintf("%.2f", ours[at]/theirs[at]), "<=", 0.2, "times")
	}
}

// apiLatencies returns the medians of GET and LIST in milliseconds.
func apiLatencies(c *cluster, mode string) [2]float64 {
	defer c.close()
	clients := c.startRegions(mode)
	p := must(plane.Start(context.Background(), plane.Config{
		Binaries: *kubernetesBinaries, Home: must(os.MkdirTemp(c.network.dir, "plane-")),
		Storage: plane.Storage{Endpoints: c.Endpoints()[size-1:]}, APIServers: 1, Nodes: 1,
	}))
	defer p.Stop()
	client := must(p.Clientset(0))
	retry(func(ctx context.Context) (any, error) { return getConfigMap(ctx, client) })
	requests := [2]func(context.Context){
		func(ctx context.Context) { must(getConfigMap(ctx, client)) },
		func(ctx context.Context) {
			must(client.CoreV1().ConfigMaps(metav1.NamespaceDefault).List(ctx, metav1.ListOptions{}))
		},
	}
	var samples [2][]float64
	regionalLoad(clients, func() {
		for n := range 2 * apiSamples {
			ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
			start := time.Now()
			requests[n%2](ctx)
			samples[n%2] = append(samples[n%2], time.Since(start).Seconds()*1000)
			cancel()
			time.Sleep(apiRequestInterval)
		}
	})
	return [2]float64{members.Median(samples[0]), members.Median(samples[1])}
}
