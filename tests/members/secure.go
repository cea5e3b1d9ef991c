package members

import (
	"errors"
	"os"
	"path/filepath"
)

// StartCluster starts members with mutual TLS in a new directory, with the flags that measurements give them.
// The functions may change each member first.
func (a *Authority) StartCluster(binary, home string, size int, client Pair, configure ...func(*Member)) (*Cluster, error) {
	served, err := a.Issue(filepath.Base(home))
	shown, unread := a.ClientTLS(client)
	if err = errors.Join(err, unread, os.MkdirAll(home, 0o755)); err != nil {
		return nil, err
	}
	c, err := Prepare(binary, home, "https", size)
	if err != nil {
		return nil, err
	}
	c.TLS = shown
	for _, change := range configure {
		for _, m := range c.Members {
			change(m)
		}
	}
	// Without a port of its own for pages, etcd's gRPC costs several times as much with TLS.
	flags := []string{"--listen-client-http-urls=https://127.0.0.1:0"}
	for _, m := range c.Members {
		// etcd 3.5 would refuse the flag, but ignores the variable.
		m.Environment = append(m.Environment, "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL=5s")
	}
	if err := c.Start(append(flags, a.MemberFlags(served)...)...); err != nil {
		c.End()
		return nil, err
	}
	return c, nil
}
