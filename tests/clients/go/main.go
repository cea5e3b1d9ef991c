// Command go exercises etcd's Go client on a comma-separated list of endpoints. It uses only what
// every release since 3.4 has; tests/clients/go.sh builds it with each.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const timeout = 30 * time.Second

func main() {
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), DialTimeout: timeout}
	if strings.Contains(os.Args[1], "s://") {
		trusted, err := os.ReadFile(os.Getenv("CA_FILE"))
		if err != nil {
			log.Fatal(err)
		}
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(trusted)
	}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// Several rounds, so that every member gets requests that refer to earlier headers.
	for round := 0; round < 3; round++ {
		if err := exercise(ctx, client, fmt.Sprint(os.Getpid(), "/", round)); err != nil {
			log.Fatal(err)
		}
	}
	// Maintenance calls dial a connection of their own.
	for _, endpoint := range config.Endpoints {
		if _, err := client.Status(ctx, endpoint); err != nil {
			log.Fatal("status: ", err)
		}
	}
}

// exercise writes the key under a lease, and sees it by a get and by a watch.
func exercise(ctx context.Context, client *clientv3.Client, key string) error {
	lease, err := client.Grant(ctx, 600)
	if err != nil {
		return fmt.Errorf("grant: %w", err)
	}
	put, err := client.Put(ctx, key, "value", clientv3.WithLease(lease.ID))
	if err != nil {
		return fmt.Errorf("put: %w", err)
	}
	got, err := client.Get(ctx, key)
	if err != nil || len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "value" {
		return fmt.Errorf("get: %v, %v", got, err)
	}
	watched := <-client.Watch(ctx, key, clientv3.WithRev(put.Header.Revision))
	if len(watched.Events) != 1 || string(watched.Events[0].Kv.Value) != "value" {
		return fmt.Errorf("watch: %v, %v", watched.Events, watched.Err())
	}
	renewed, err := client.KeepAliveOnce(ctx, lease.ID)
	if err != nil || renewed.TTL != 600 {
		return fmt.Errorf("keep-alive: %v, %v", renewed, err)
	}
	return nil
}
