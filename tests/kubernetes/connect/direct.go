package main

import (
	"context"
	"fmt"
	"log"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	directPrefix = "/direct/"
	// About that of a counter's ConfigMap.
	directBytes = 400
)

// startDirect starts writers that send the store an API server's transactions themselves, and a watch that must see
// every version of their keys once.
func (t *traffic) startDirect(ctx, writing context.Context, s *sides) error {
	if s.direct == 0 {
		return nil
	}
	client, err := connectTo(s.ours)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { client.Close() })
	events := client.Watch(ctx, directPrefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if created := <-events; created.Err() != nil {
		return created.Err()
	}
	go t.watchDirect(events)
	for writer := range s.direct / writesEach {
		t.ended.Go(func() { t.countDirect(ctx, writing, client, fmt.Sprint(directPrefix, writer)) })
	}
	return nil
}

func (t *traffic) watchDirect(events clientv3.WatchChan) {
	for response := range events {
		t.mutex.Lock()
		for _, event := range response.Events {
			key, version := string(event.Kv.Key), int(event.Kv.Version)
			if version != t.seen[key]+1 {
				t.wrongEvents.Add(1)
			}
			t.seen[key] = version
		}
		t.mutex.Unlock()
	}
	t.relisted.Add(1)
}

// countDirect ends at its first failure, which a write that was lost causes too.
func (t *traffic) countDirect(ctx, writing context.Context, client *clientv3.Client, key string) {
	var revision int64
	for n := range turns(writing) {
		done, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, strings.Repeat("v", directBytes))).Else(clientv3.OpGet(key)).Commit()
		if err != nil || !done.Succeeded {
			t.failed.Add(1)
			log.Printf("a write of %s on top of revision %d has failed: %v", key, revision, err)
			return
		}
		revision = done.Header.Revision
		t.direct.Add(1)
		t.mutex.Lock()
		t.written[key] = n + 1
		t.mutex.Unlock()
	}
}
