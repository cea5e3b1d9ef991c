package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/output"
)

const (
	overloadWriters = 512
	overloadKeys    = 1_000_000
	// The keys are deleted with this many requests.
	overloadPrefixes = 2
	// Compaction keeps the store below its quota.
	compactionInterval = 30 * time.Second
	redirectsMetric    = "orrery_client_redirects_total"
)

// overload checks that load and maintenance, which slow all members alike, cause neither elections nor redirects.
func overload(c *cluster, duration time.Duration) {
	check(c.Start(fmt.Sprint("--quota-backend-bytes=", 8<<30)))
	defer c.close()
	c.findRoles()
	redirectsBefore, failedWrites := c.redirects(), 0
	r := measure(c, c.connect(0, 1, 2), func() {
		c.logStart()
		client := c.connect(0, 1, 2)
		failedWrites = saturate(client, duration)
		deleteAndDefragment(client)
	})
	log.Print(r.details())
	output.PrintFigure("overload: new terms", r.newTerms, "<=", 0, "")
	output.PrintFigure("overload: redirects", c.redirects()-redirectsBefore, "<=", 0, "")
	output.PrintFigure("overload: requests that failed after a redirect", r.failedAfterRedirect+failedWrites, "<=", 0, "")
}

// saturate returns the number of puts that were redirected and then failed.
func saturate(client *clientv3.Client, duration time.Duration) int {
	ctx, cancel := context.WithTimeout(context.Background(), duration)
	defer cancel()
	var sent, failed, failedAfterRedirect atomic.Int64
	var writers sync.WaitGroup
	for range overloadWriters {
		writers.Go(func() {
			for ctx.Err() == nil {
				n := sent.Add(1) % overloadKeys
				put := clientv3.OpPut(fmt.Sprintf("load/%d/%d", n%overloadPrefixes, n), randomValue(256))
				if _, wasRedirected, err := send(client, put); err != nil {
					failed.Add(1)
					if wasRedirected {
						failedAfterRedirect.Add(1)
					}
				}
			}
		})
	}
	// Compacting one interval behind leaves the watches their revisions.
	for revision := currentRevision(client); sleep(ctx, compactionInterval); revision = currentRevision(client) {
		if _, err := client.Compact(ctx, revision); err != nil && ctx.Err() == nil {
			log.Print("compaction: ", err)
		}
	}
	writers.Wait()
	log.Printf("saturating load: %d puts, %d failed", sent.Load(), failed.Load())
	return int(failedAfterRedirect.Load())
}

func currentRevision(client *clientv3.Client) int64 {
	return retry(func(ctx context.Context) (*clientv3.GetResponse, error) { return client.Get(ctx, key) }).Header.Revision
}

func deleteAndDefragment(client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	var revision int64
	for prefix := range overloadPrefixes {
		deleted := must(client.Delete(ctx, fmt.Sprintf("load/%d/", prefix), clientv3.WithPrefix()))
		log.Printf("deleted %d keys", deleted.Deleted)
		revision = deleted.Header.Revision
	}
	must(client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	for _, endpoint := range client.Endpoints() {
		must(client.Defragment(ctx, endpoint))
	}
}

// redirects is the sum of the members' counters.
func (c *cluster) redirects() (sum int) {
	// A transport of its own ignores the environment's proxies.
	client := http.Client{Timeout: setupTimeout, Transport: &http.Transport{}}
	for _, m := range c.Members {
		response := must(client.Get(m.URL() + "/metrics"))
		page := string(must(io.ReadAll(response.Body)))
		response.Body.Close()
		if !strings.Contains(page, redirectsMetric) {
			log.Fatalf("%s has no metric %s", m.Name, redirectsMetric)
		}
		for line := range strings.Lines(page) {
			if fields := strings.Fields(line); strings.HasPrefix(line, redirectsMetric) {
				sum += int(must(strconv.ParseFloat(fields[len(fields)-1], 64)))
			}
		}
	}
	return sum
}
