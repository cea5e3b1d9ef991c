package main

import (
	"context"
	"fmt"
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// dataset is keys with one prefix, each written several times.
type dataset struct {
	prefix                string
	keys, bytes, versions int
}

// The last is deleted after it was written, so that scans pass over its tombstones.
var datasets = []dataset{{"small/", 50_000, 30, 1}, {"objects/", 10_000, 2000, 1}, {"large/", 40, 500_000, 1}, {"hot/", 2000, 100, 12}, {"gone/", 20_000, 10, 1}}

func (d dataset) key(n int) string { return fmt.Sprintf("%s%06d", d.prefix, n) }

// fill writes the datasets in random order, so that neighbouring keys have distant values. It returns the revision.
func fill(ctx context.Context, client *clientv3.Client, random *rand.Rand) (int64, error) {
	for _, d := range datasets {
		for range d.versions {
			var puts []clientv3.Op
			for _, n := range random.Perm(d.keys) {
				if puts = append(puts, clientv3.OpPut(d.key(n), string(value(d.bytes)))); len(puts) == min(100, 1_000_000/d.bytes) {
					if _, err := client.Txn(ctx).Then(puts...).Commit(); err != nil {
						return 0, err
					}
					puts = nil
				}
			}
		}
	}
	deleted, err := client.Delete(ctx, "gone/", clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	return deleted.Header.Revision, nil
}

// shape is a request that can be repeated.
type shape struct {
	name string
	call func(context.Context, *clientv3.Client) error
}

func shapeOf(name string, op clientv3.Op) shape {
	return shape{name, func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.Do(ctx, op)
		return err
	}}
}

// generator makes random shapes over the datasets, whose last revision is filled.
type generator struct {
	*rand.Rand
	filled int64
}

func oneOf[T any](g generator, all ...T) T { return all[g.IntN(len(all))] }

// span is one key, or a range of up to all keys of a dataset.
func (g generator) span() (key, end string) {
	d := oneOf(g, datasets...)
	if count := oneOf(g, 0, 1, 10, d.keys/10, d.keys); count > 0 {
		return d.key(0), d.key(count)
	}
	return d.key(g.IntN(d.keys)), ""
}

func (g generator) read() (string, clientv3.Op) {
	key, end := g.span()
	name, options := fmt.Sprintf("get %s %s", key, end), []clientv3.OpOption{clientv3.WithRange(end)}
	maybe := func(chance int, text string, option clientv3.OpOption) {
		if g.IntN(chance) == 0 {
			name, options = name+" "+text, append(options, option)
		}
	}
	limit, target := oneOf[int64](g, 1, 1, 500), clientv3.SortTarget(g.IntN(5))
	maybe(2, fmt.Sprint("limit=", limit), clientv3.WithLimit(limit))
	maybe(2, fmt.Sprint("sort=", target), clientv3.WithSort(target, clientv3.SortDescend))
	maybe(2, "serializable", clientv3.WithSerializable())
	maybe(4, "keys", clientv3.WithKeysOnly())
	maybe(6, "count", clientv3.WithCountOnly())
	maybe(5, "filtered", clientv3.WithMinCreateRev(g.filled))
	maybe(4, "old", clientv3.WithRev(1+g.Int64N(g.filled)))
	return name, clientv3.OpGet(key, options...)
}

// write leaves the datasets as they are.
func (g generator) write(number int) (string, clientv3.Op) {
	key, bytes := fmt.Sprint("written/", number), oneOf(g, 0, 1000, 16_000, 250_000)
	switch g.IntN(4) {
	case 0:
		return "delete nothing", clientv3.OpDelete("none")
	case 1:
		return "delete tombstones", clientv3.OpDelete("gone/", clientv3.WithPrefix())
	case 2:
		return fmt.Sprint("put prev_kv ", bytes), clientv3.OpPut(key, string(value(bytes)), clientv3.WithPrevKV())
	}
	return fmt.Sprint("put ", bytes), clientv3.OpPut(key, string(value(bytes)))
}

func (g generator) txn() (string, clientv3.Op) {
	key, end := g.span()
	of, result := g.IntN(2), oneOf(g, "!=", "!=", "=")
	compare := []clientv3.Cmp{clientv3.Compare(clientv3.Value(key), result, "x"), clientv3.Compare(clientv3.Version(key), result, -1)}[of]
	name := fmt.Sprintf("if %s %s %s %s", []string{"value", "version"}[of], key, end, result)
	var branches [2][]clientv3.Op
	for at, word := range []string{" then", " else"} {
		name += word
		for n := range g.IntN(3) {
			text, op := g.read()
			if g.IntN(2) == 0 {
				text, op = g.write(n)
			}
			name, branches[at] = name+" ("+text+")", append(branches[at], op)
		}
		if g.IntN(5) == 0 {
			name += " (100 gets)"
			for n := range 100 {
				branches[at] = append(branches[at], clientv3.OpGet(datasets[0].key(n*97)))
			}
		}
	}
	return name, clientv3.OpTxn([]clientv3.Cmp{compare.WithRange(end)}, branches[0], branches[1])
}

// replay watches from an old revision until the first events.
func (g generator) replay() shape {
	d := oneOf(g, datasets...)
	end := oneOf(g, "", d.key(d.keys))
	return shape{fmt.Sprintf("watch %s %s", d.key(0), end), func(ctx context.Context, client *clientv3.Client) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		watcher := clientv3.NewWatcher(client)
		defer watcher.Close()
		events := <-watcher.Watch(ctx, d.key(0), clientv3.WithRange(end), clientv3.WithRev(1), clientv3.WithPrevKV())
		return events.Err()
	}}
}

func useLease(ctx context.Context, client *clientv3.Client) error {
	lease, err := client.Grant(ctx, 60)
	if err == nil {
		_, err = client.KeepAliveOnce(ctx, lease.ID)
	}
	if err == nil {
		_, err = client.Revoke(ctx, lease.ID)
	}
	return err
}

func (g generator) shape() shape {
	switch kind := g.IntN(30); {
	case kind == 0:
		return shape{"grant, renew and revoke a lease", useLease}
	case kind < 3:
		return g.replay()
	case kind < 6:
		return shapeOf(g.write(0))
	case kind < 16:
		return shapeOf(g.txn())
	}
	return shapeOf(g.read())
}
