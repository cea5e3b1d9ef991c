package members

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// SameHashes fails unless all members have the same HashKV at the first one's current revision.
func SameHashes(ctx context.Context, client *clientv3.Client, endpoints []string) error {
	hashes := map[uint32][]string{}
	var revision int64
	for _, endpoint := range endpoints {
		hash, err := client.HashKV(ctx, endpoint, revision)
		if err != nil {
			return fmt.Errorf("HashKV of %s: %w", endpoint, err)
		}
		revision = hash.HashRevision
		hashes[hash.Hash] = append(hashes[hash.Hash], endpoint)
	}
	if len(hashes) > 1 {
		return fmt.Errorf("the members' hashes differ: %v", hashes)
	}
	return nil
}
