package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// write is a put of a key that is written only once.
type write struct {
	key, value string
	revision   int64
	told       time.Time
}

// load is clients that write, and remember what they were told.
type load struct {
	stop         context.CancelFunc
	ended        sync.WaitGroup
	mutex        sync.Mutex
	acknowledged []write
	// The value of every key that was tried.
	tried map[string]string
}

// startLoad has each of eight clients pause for a time between two puts.
func startLoad(ctx context.Context, client *clientv3.Client, pause time.Duration) *load {
	l := &load{tried: map[string]string{}}
	ctx, l.stop = context.WithCancel(ctx)
	for range 8 {
		l.ended.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(pause) {
				l.put(ctx, client, write{key: "load/" + rand.Text(), value: members.Spoilable + rand.Text()})
			}
		})
	}
	return l
}

func (l *load) put(ctx context.Context, client *clientv3.Client, w write) {
	ctx, done := context.WithTimeout(ctx, time.Second)
	defer done()
	answer, err := client.Put(ctx, w.key, w.value)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.tried[w.key] = w.value; err == nil {
		w.revision, w.told = answer.Header.Revision, time.Now()
		l.acknowledged = append(l.acknowledged, w)
	}
}

func (l *load) end() {
	l.stop()
	l.ended.Wait()
}

// compare returns the acknowledged writes after a store's revision, and how many up to it are not as they were told.
func (l *load) compare(ctx context.Context, client *clientv3.Client) (later []write, differences int, err error) {
	all, err := client.Get(ctx, "load/", clientv3.WithPrefix())
	if err != nil {
		return nil, 0, err
	}
	revisions := map[string]int64{}
	for _, kv := range all.Kvs {
		if revisions[string(kv.Key)] = kv.ModRevision; l.tried[string(kv.Key)] != string(kv.Value) {
			differences++
		}
	}
	for _, w := range l.acknowledged {
		if w.revision > all.Header.Revision {
			later = append(later, w)
		} else if revisions[w.key] != w.revision {
			differences++
		}
	}
	return later, differences, nil
}

// fill writes keys with random values, spread over ten prefixes, a hundred at a time.
func (s *store) fill(ctx context.Context, keys, bytes int) error {
	const writers, each = 4, 100
	failures := make([]error, writers)
	var all sync.WaitGroup
	for writer := range writers {
		all.Go(func() {
			for first := writer * each; first < keys && failures[writer] == nil; first += writers * each {
				var puts []clientv3.Op
				for n := first; n < min(first+each, keys); n++ {
					value := make([]byte, bytes)
					// It never fails.
					_, _ = rand.Read(value)
					puts = append(puts, clientv3.OpPut(fmt.Sprintf("/registry/kind%d/default/object-%07d", n%10, n), string(value)))
				}
				_, failures[writer] = s.client.Txn(ctx).Then(puts...).Commit()
			}
		})
	}
	all.Wait()
	return errors.Join(failures...)
}
