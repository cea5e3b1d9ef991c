// Command redirected checks how etcd's Go client behaves while a member is isolated from its peers.
//
//	redirected SCENARIO ENDPOINT ENDPOINT ENDPOINT
//
// The first endpoint is the leader's. The program prints "isolate N" or "heal N" for the member of endpoint N, and reads
// a line when tests/interop/redirection_test.go has done that. It uses only what every release since 3.4 has;
// tests/clients/go.sh builds it with each.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

const (
	// Indexes of endpoints.
	leader, follower, other = 0, 1, 2
	// The limit for a whole scenario.
	timeout = 4 * time.Minute
)

var scenarios = map[string]func(*cluster){
	"follower-isolated":    func(c *cluster) { c.movesAwayFrom(follower) },
	"leader-isolated":      func(c *cluster) { c.movesAwayFrom(leader) },
	"authenticated":        func(c *cluster) { c.enableAuthentication(); c.movesAwayFrom(follower) },
	"shared-deadline":      (*cluster).sharesDeadline,
	"single-election":      (*cluster).survivesElection,
	"single-isolated":      (*cluster).learnsOfIsolation,
	"single-authenticated": func(c *cluster) { c.enableAuthentication(); c.learnsOfIsolation() },
	"compacted":            (*cluster).survivesCompaction,
	"compacted-with-login": func(c *cluster) { c.enableAuthentication(); c.survivesCompaction() },
	"disabled":             (*cluster).isHeld,
}

type cluster struct {
	ctx            context.Context
	endpoints      []string
	user, password string
	// redirects counts the unary attempts that a member has redirected.
	redirects atomic.Int64
}

func main() {
	log.SetFlags(log.Lmicroseconds | log.Lshortfile)
	if len(os.Args) != 5 || scenarios[os.Args[1]] == nil {
		log.Fatal("usage: redirected SCENARIO ENDPOINT ENDPOINT ENDPOINT")
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	scenarios[os.Args[1]](&cluster{ctx: ctx, endpoints: os.Args[2:]})
}

// newDeadline returns a context for one call.
func (c *cluster) newDeadline() context.Context {
	ctx, cancel := context.WithTimeout(c.ctx, timeout/2)
	context.AfterFunc(ctx, cancel)
	return ctx
}

func (c *cluster) connect(members ...int) *clientv3.Client {
	config := clientv3.Config{
		Username: c.user, Password: c.password, DialTimeout: timeout,
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(c.countRedirect)},
	}
	for _, member := range members {
		config.Endpoints = append(config.Endpoints, c.endpoints[member])
	}
	return must(clientv3.New(config))
}

// countRedirect runs inside the client's retry loop, so it sees each attempt.
func (c *cluster) countRedirect(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, connection, options...)
	if status.Convert(err).Message() == "there is no connection available" {
		c.redirects.Add(1)
	}
	return err
}

func (c *cluster) enableAuthentication() {
	client := c.connect(leader)
	c.user, c.password = "root", "password"
	must(client.UserAdd(c.ctx, c.user, c.password))
	must(client.RoleAdd(c.ctx, "root"))
	must(client.UserGrantRole(c.ctx, c.user, "root"))
	must(client.AuthEnable(c.ctx))
}

// network asks the test to isolate or heal a member.
func network(action string, member int) {
	log.Println(action, member)
	fmt.Println(action, member)
	must(fmt.Scanln(new(string)))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func require(holds bool, format string, arguments ...any) {
	if !holds {
		log.Panicf(format, arguments...)
	}
}
