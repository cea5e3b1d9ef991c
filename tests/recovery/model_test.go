package recovery

// The model: every state that the cluster has had.

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// state maps "key K", "lease ID", "user U", "role R" and "auth" to their contents.
type state map[string]string

// version is a state of the past. Several may have one revision.
type version struct {
	state    state
	revision int64
	// password is root's.
	password string
	// at is a time when it was current and nothing was being written; zero if none was taken.
	at time.Time
}

func keyContent(value string, lease clientv3.LeaseID) string {
	return fmt.Sprintf("%s lease %d", value, lease)
}

func leaseOf(content string) string { return content[strings.LastIndex(content, "lease "):] }

// under is the part whose names have a prefix.
func (s state) under(prefix string) state {
	part := maps.Clone(s)
	maps.DeleteFunc(part, func(name, _ string) bool { return !strings.HasPrefix(name, prefix) })
	return part
}

// differing has the names whose contents differ, each with both contents.
func (s state) differing(expected state) map[string]string {
	found := map[string]string{}
	for _, side := range []state{s, expected} {
		for name := range side {
			if s[name] != expected[name] {
				found[name] = fmt.Sprintf("(is=%s, expected %q)", s[name], expected[name])
			}
		}
	}
	return found
}

func (w *world) now() version { return w.past[len(w.past)-1] }

// record adds the version that a change makes of the current one.
func (w *world) record(change func(state)) {
	next := version{state: maps.Clone(w.now().state), password: w.password}
	change(next.state)
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) {
		next.revision = must(c.Get(ctx, "none")).Header.Revision
	})
	w.past = append(w.past, next)
}

// markTime gives the current version a time. The pause before it is the documented precision of times.
func (w *world) markTime() {
	time.Sleep(300 * time.Millisecond)
	w.past[len(w.past)-1].at = time.Now()
	time.Sleep(5 * time.Millisecond)
}

// readKeys also works at a standby that has lost its source.
func readKeys(ctx context.Context, c *clientv3.Client, options ...clientv3.OpOption) state {
	found := state{}
	for _, kv := range must(c.Get(ctx, "", append(options, clientv3.WithPrefix())...)).Kvs {
		found["key "+string(kv.Key)] = keyContent(string(kv.Value), clientv3.LeaseID(kv.Lease))
	}
	return found
}

func readState(ctx context.Context, c *clientv3.Client) state {
	found := readKeys(ctx, c)
	for _, lease := range must(c.Leases(ctx)).Leases {
		found[fmt.Sprint("lease ", lease.ID)] = "granted"
	}
	maps.Copy(found, readUsers(ctx, c))
	return found
}

func readUsers(ctx context.Context, c *clientv3.Client) state {
	found := state{"auth": fmt.Sprint(must(c.AuthStatus(ctx)).Enabled)}
	for _, user := range must(c.UserList(ctx)).Users {
		found["user "+user] = fmt.Sprint(must(c.UserGet(ctx, user)).Roles)
	}
	for _, role := range must(c.RoleList(ctx)).Roles {
		found["role "+role] = "exists"
	}
	return found
}

// expectCurrent requires the model's current state at the cluster.
func (w *world) expectCurrent(when string) {
	var found state
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) { found = readState(ctx, c) })
	if wrong := found.differing(w.now().state); len(wrong) > 0 {
		violated("%s the cluster has %v", when, wrong)
	}
}
