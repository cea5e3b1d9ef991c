package main

import (
	"context"
	"crypto/rand"
	"log"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

const (
	requestTimeout = 5 * time.Second
	// The limit for each step that is not measured.
	setupTimeout = 2 * time.Minute
	retryPause   = 100 * time.Millisecond
)

// redirectedKey is the context key of a *bool that is set when a member redirects the request.
type redirectedKey struct{}

// newClient uses kube-apiserver's keepalive settings.
func newClient(endpoints []string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
		DialOptions:          []grpc.DialOption{grpc.WithChainUnaryInterceptor(noteRedirect)},
		Logger:               zap.NewNop(),
	}))
}

// noteRedirect runs inside the client's retry loop, so it sees each attempt.
func noteRedirect(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, connection, options...)
	if flag, ok := ctx.Value(redirectedKey{}).(*bool); ok && status.Convert(err).Message() == "there is no connection available" {
		*flag = true
	}
	return err
}

// retry repeats a request that is not measured until it succeeds. It is fatal if that takes setupTimeout.
func retry[T any](request func(context.Context) (T, error)) T {
	for start := time.Now(); ; time.Sleep(retryPause) {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		response, err := request(ctx)
		cancel()
		if err == nil {
			return response
		}
		if time.Since(start) > setupTimeout {
			log.Fatalf("no %T within %v: %v", response, setupTimeout, err)
		}
	}
}

// atRate starts a task at each interval, however long earlier ones take. When ctx ends, it waits for the tasks, and
// returns the longest delay of a start.
func atRate(ctx context.Context, interval time.Duration, task func(n int)) (delay time.Duration) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for n, due := 0, time.Now(); sleep(ctx, time.Until(due)); n, due = n+1, due.Add(interval) {
		delay = max(delay, time.Since(due))
		tasks.Go(func() { task(n) })
	}
	return delay
}

// sleep returns false, possibly early, if ctx has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

// randomValue is incompressible.
func randomValue(length int) string {
	bytes := make([]byte, length)
	must(rand.Read(bytes))
	return string(bytes)
}
