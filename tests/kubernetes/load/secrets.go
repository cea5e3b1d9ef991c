package main

// The bulk of a large store: objects that the simulated API servers neither read nor watch.

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	secretPrefix = "/registry/secrets/"
	secretBytes  = 10 << 10
	// Secrets in one Txn, which stays far below the request size limit.
	secretsAtOnce = 25
	// Txns in flight.
	secretWriters = 4
	// Secrets whose values a check compares.
	secretSample = 2000
	// A prime above any count. Multiplying by it permutes the keys, so that they are not written in order.
	scatter = 2_654_435_761
)

// secrets have incompressible values, which differ by key and by version.
type secrets struct {
	count int
	noise []byte
	// For each call of write, the number of Secrets that it wrote.
	written []int
}

func newSecrets(mebibytes int) *secrets {
	noise := make([]byte, 32<<20)
	// ChaCha8 never fails to fill a buffer.
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	return &secrets{count: mebibytes << 20 / secretBytes, noise: noise}
}

func (s *secrets) key(at int) string {
	return fmt.Sprintf("%sdefault/secret-%08d", secretPrefix, at*scatter%s.count)
}

// value returns the current value of a Secret.
func (s *secrets) value(at int) []byte {
	offset := at * scatter
	for _, count := range s.written {
		if at < count {
			offset++
		}
	}
	return s.noise[offset%(len(s.noise)-secretBytes):][:secretBytes]
}

// write gives the first count Secrets new values. It fails at the first failed request.
func (s *secrets) write(ctx context.Context, client *clientv3.Client, count int) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.written = append(s.written, count)
	var next atomic.Int64
	var writing sync.WaitGroup
	for range secretWriters {
		writing.Go(func() {
			for ctx.Err() == nil {
				first := int(next.Add(secretsAtOnce)) - secretsAtOnce
				if first >= count {
					return
				}
				var puts []clientv3.Op
				for at := first; at < min(first+secretsAtOnce, count); at++ {
					puts = append(puts, clientv3.OpPut(s.key(at), string(s.value(at))))
				}
				if _, err := client.Txn(ctx).Then(puts...).Commit(); err != nil {
					cancel(fmt.Errorf("writing Secret %d: %w", first, err))
				}
			}
		})
	}
	writing.Wait()
	return context.Cause(ctx)
}

// check counts the Secrets, and compares the values of a sample.
func (s *secrets) check(ctx context.Context, client *clientv3.Client) error {
	all, err := client.Get(ctx, secretPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if all.Count != int64(s.count) {
		return fmt.Errorf("%d of %d Secrets exist", all.Count, s.count)
	}
	for at := 0; at < s.count; at += s.count/secretSample + 1 {
		one, err := client.Get(ctx, s.key(at))
		if err != nil {
			return err
		}
		if len(one.Kvs) != 1 || !bytes.Equal(one.Kvs[0].Value, s.value(at)) {
			return fmt.Errorf("%s does not have its latest value", s.key(at))
		}
	}
	return nil
}
