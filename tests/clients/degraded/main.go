// Command degraded checks how a client library reacts to the status with which a degraded member redirects clients.
//
//	degraded OPERATION OUTCOME COMMAND...
//
// It serves three mock members, and runs COMMAND with OPERATION (put, get, watch or keep-alive) and their addresses.
// The member that is called first is degraded: it ends its first stream after one response, and rejects all other calls.
// The exit status is 0 if the client's reaction is OUTCOME:
//
//	moves   it repeats the request at another member
//	stays   it repeats the request only at the same member
//	fails   it does not repeat the request
package main

import (
	"context"
	"log"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// The time that a client has to repeat its request. It exceeds every library's first backoffs.
	retryWindow = 8 * time.Second
	// The lease outlasts retryWindow, and is due for renewal within it.
	leaseSeconds = 12
)

var errRedirect = status.Error(codes.Unavailable, "there is no connection available")

// cluster records which members are called.
type cluster struct {
	// stopClient ends the observation.
	stopClient func()

	mutex    sync.Mutex
	degraded *member
	outcome  string
}

type member struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
	pb.UnimplementedLeaseServer
	*cluster
}

// record notes a request, and reports whether it is the client's first.
func (m *member) record() bool {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	switch {
	case m.degraded == nil:
		m.degraded, m.outcome = m, "fails"
		time.AfterFunc(retryWindow, m.stopClient)
		return true
	case m.degraded != m:
		m.outcome = "moves"
		m.stopClient()
	case m.outcome == "fails":
		m.outcome = "stays"
	}
	return false
}

func (m *member) Put(context.Context, *pb.PutRequest) (*pb.PutResponse, error) {
	m.record()
	return nil, errRedirect
}

func (m *member) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	m.record()
	return nil, errRedirect
}

func (m *member) LeaseGrant(context.Context, *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	return &pb.LeaseGrantResponse{Header: &pb.ResponseHeader{}, ID: 1, TTL: leaseSeconds}, nil
}

func (m *member) Watch(stream pb.Watch_WatchServer) error {
	return m.serve(stream, &pb.WatchRequest{}, &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: 1}, Created: true})
}

func (m *member) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	return m.serve(stream, &pb.LeaseKeepAliveRequest{}, &pb.LeaseKeepAliveResponse{Header: &pb.ResponseHeader{}, ID: 1, TTL: leaseSeconds})
}

func (m *member) serve(stream grpc.ServerStream, request, response any) error {
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	if m.record() {
		if err := stream.SendMsg(response); err != nil {
			return err
		}
		// Lets the client treat the stream as established.
		time.Sleep(500 * time.Millisecond)
	}
	return errRedirect
}

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: degraded OPERATION OUTCOME COMMAND...")
	}
	operation, want := os.Args[1], os.Args[2]
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	c := &cluster{stopClient: cancel, outcome: "sends nothing"}
	var addresses []string
	for range 3 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			log.Fatal(err)
		}
		server, m := grpc.NewServer(), &member{cluster: c}
		pb.RegisterKVServer(server, m)
		pb.RegisterWatchServer(server, m)
		pb.RegisterLeaseServer(server, m)
		go server.Serve(listener)
		addresses = append(addresses, listener.Addr().String())
	}
	client := exec.CommandContext(ctx, os.Args[3], append(os.Args[4:], operation, strings.Join(addresses, ","))...)
	client.Stdout, client.Stderr = os.Stdout, os.Stderr
	if err := client.Run(); err != nil && ctx.Err() == nil {
		log.Fatal("the client failed: ", err)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.outcome != want {
		log.Fatalf("%s: got %q, want %q", operation, c.outcome, want)
	}
}
