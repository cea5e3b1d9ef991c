package recovery

// What the one client does.

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// longLease is a TTL, in seconds, that outlasts a run.
const longLease = 3600

// once accepts the errors by which a repeated call shows that an earlier attempt had its effect.
func once[T any](_ T, err error) {
	for _, words := range []string{"already exists", "not found", "has been compacted"} {
		if err != nil && strings.Contains(err.Error(), words) {
			return
		}
	}
	check(err)
}

func (w *world) put(key, value string, lease clientv3.LeaseID) {
	before := int64(-1)
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) {
		if before < 0 {
			before = must(c.Get(ctx, key)).Header.Revision
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "<", before+1)
		must(c.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, value, clientv3.WithLease(lease))).Commit())
	})
	w.record(func(s state) { s["key "+key] = keyContent(value, lease) })
	w.puts = append(w.puts, acknowledgedPut{key, w.now().revision})
	w.note("put %s=%s, revision %d", key, keyContent(value, lease), w.now().revision)
}

func (w *world) delete(key string) {
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) { must(c.Delete(ctx, key)) })
	w.record(func(s state) { delete(s, "key "+key) })
	w.note("delete %s, revision %d", key, w.now().revision)
}

func (w *world) grant() clientv3.LeaseID {
	id := int64(w.next())
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) { grantAs(ctx, c, id, longLease) })
	w.record(func(s state) { s[fmt.Sprint("lease ", id)] = "granted" })
	return clientv3.LeaseID(id)
}

func (w *world) revoke(lease clientv3.LeaseID) {
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) { once(c.Revoke(ctx, lease)) })
	name := fmt.Sprint("lease ", lease)
	w.record(func(s state) {
		maps.DeleteFunc(s, func(of, content string) bool { return of == name || strings.HasSuffix(content, " "+name) })
	})
	w.note("revoke %s, revision %d", name, w.now().revision)
}

// writeSome ends with a put, and takes a time.
func (w *world) writeSome() {
	someKey := func() string { return fmt.Sprint("/app/", w.random.IntN(6)) }
	for range w.random.IntN(3) {
		key := someKey()
		value, lease := "leased", clientv3.NoLease
		// A key that is missing keeps these defaults.
		_, _ = fmt.Sscanf(w.now().state["key "+key], "%s lease %d", &value, &lease)
		switch {
		case w.coin():
			w.delete(key)
		case lease != clientv3.NoLease:
			w.revoke(lease)
		default:
			w.put(key, value, w.grant())
		}
	}
	w.put(someKey(), fmt.Sprint("v", w.next()), clientv3.NoLease)
	w.markTime()
}

func (w *world) compact() {
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) { once(c.Compact(ctx, w.now().revision)) })
}

// changeUser changes one name of the state, at the side that takes such changes; no content deletes it.
func (w *world) changeUser(name, content string, calls func(context.Context, *clientv3.Client)) {
	w.note("%s: %q", name, content)
	if w.stage == following {
		w.call(w.etcd.URL, calls)
	} else {
		w.call(w.endpoint, calls)
	}
	w.call(w.endpoint, func(ctx context.Context, c *clientv3.Client) {
		if readUsers(ctx, c)[name] != content {
			panic(fmt.Errorf("the standby has not copied %s", name))
		}
	})
	w.record(func(s state) {
		if s[name] = content; content == "" {
			delete(s, name)
		}
	})
}

func (w *world) addUser() string {
	user := fmt.Sprint("u", w.next())
	w.changeUser("user "+user, "[]", func(ctx context.Context, c *clientv3.Client) { once(c.UserAdd(ctx, user, "secret")) })
	return user
}

func (w *world) deleteUser(user string) {
	w.changeUser("user "+user, "", func(ctx context.Context, c *clientv3.Client) { once(c.UserDelete(ctx, user)) })
}

func (w *world) changeUsers() {
	users := slices.Sorted(maps.Keys(w.now().state.under("user u")))
	switch choice := w.random.IntN(5); {
	case choice == 0 && len(users) > 0:
		w.deleteUser(strings.TrimPrefix(users[0], "user "))
	case choice <= 2 && w.stage != following && w.now().state["auth"] == "false":
		w.changeUser("auth", "true", func(ctx context.Context, c *clientv3.Client) { must(c.AuthEnable(ctx)) })
	case choice <= 2 && w.stage != following:
		w.changePassword()
	default:
		user, role := w.addUser(), fmt.Sprint("r", w.next())
		w.changeUser("role "+role, "exists", func(ctx context.Context, c *clientv3.Client) { once(c.RoleAdd(ctx, role)) })
		w.changeUser("user "+user, "["+role+"]", func(ctx context.Context, c *clientv3.Client) { must(c.UserGrantRole(ctx, user, role)) })
	}
	w.markTime()
}

func (w *world) changePassword() {
	old := w.password
	w.password = fmt.Sprint("password-", w.next())
	w.note("root gets %s", w.password)
	w.until("the new password", func() bool {
		// The login below tells whether this has worked.
		_ = try(w.endpoint(), old, func(ctx context.Context, c *clientv3.Client) { must(c.UserChangePassword(ctx, "root", w.password)) })
		return try(w.endpoint(), w.password, func(context.Context, *clientv3.Client) {}) == nil
	})
	w.record(func(state) {})
}
