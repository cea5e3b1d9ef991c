package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/rpc"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	"orrery.invalid/tests/members"
)

const (
	// The argument with which this program is the noisy tenant.
	asNoisy = "noisy"
	// It always has so many under way, and would take all that the store can do.
	noisyWriters, noisyListers = 64, 8
	pageKeys                   = 500
	// What its requests cost.
	putUnits, listUnits = 5.8, 1056
)

// Noisy is the noisy tenant. It is a process that gets a core only while nobody else wants it, so that the others
// feel what the store does for it, and not its own work, as if it had a machine of its own.
type Noisy struct {
	writer, lister pb.KVClient
	failures
	// Hundredths of the request units that it was charged.
	charged atomic.Int64
	isOn    atomic.Bool
	all     sync.WaitGroup
}

// Spending is request units a second, for a time.
type Spending struct {
	Budget  int
	Lasting time.Duration
}

// Account is what the noisy one has had up to a moment of its own clock.
type Account struct {
	At     time.Time
	Units  float64
	Failed int64
}

// None is what a call has in place of an argument or a result.
type None bool

type pipes struct {
	io.Reader
	io.WriteCloser
}

// startNoisy returns the way to its methods. It ends with the context.
func startNoisy(ctx context.Context, access Access) (*rpc.Client, error) {
	self, err := os.Executable()
	command := exec.CommandContext(ctx, "chrt", "--idle", "0", self, asNoisy)
	command.Stderr = os.Stderr
	calls, noInput := command.StdinPipe()
	answers, noOutput := command.StdoutPipe()
	if err = errors.Join(err, noInput, noOutput); err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	// Calls tell of an end that comes too early.
	context.AfterFunc(ctx, func() { _ = command.Wait() })
	client := rpc.NewClient(pipes{answers, calls})
	return client, client.Call("Noisy.Connect", access, nil)
}

// serveNoisy answers calls until standard input ends.
func serveNoisy() {
	defer spareTheCores()()
	if err := rpc.Register(&Noisy{}); err != nil {
		panic(err)
	}
	rpc.ServeConn(pipes{os.Stdin, os.Stdout})
}

// Connect comes first. Writes and lists have connections of their own.
func (n *Noisy) Connect(access Access, _ *None) error {
	for _, kv := range []*pb.KVClient{&n.writer, &n.lister} {
		client, err := access.client()
		if err != nil {
			return err
		}
		*kv = pb.NewKVClient(client.ActiveConnection())
	}
	return nil
}

// Flood begins the noise, or ends it and waits for its requests.
func (n *Noisy) Flood(isOn bool, _ *None) error {
	n.isOn.Store(isOn)
	if !isOn {
		n.all.Wait()
		return nil
	}
	for at := range noisyWriters + noisyListers {
		n.all.Go(func() {
			for n.isOn.Load() {
				n.count(n.request(at >= noisyWriters))
			}
		})
	}
	return nil
}

// Spend spends a budget by the clock, half on each kind.
func (n *Noisy) Spend(it Spending, _ *None) error {
	for isList, price := range map[bool]float64{false: putUnits, true: listUnits} {
		n.all.Go(func() { n.paced(float64(it.Budget)/2/price, it.Lasting, func(int) error { return n.request(isList) }) })
	}
	n.all.Wait()
	return nil
}

// Tell tells its account.
func (n *Noisy) Tell(_ None, account *Account) error {
	*account = Account{At: time.Now(), Units: float64(n.charged.Load()) / 100, Failed: n.failed.Load()}
	return nil
}

func noisyKey(n int) string { return fmt.Sprintf("noisy/%04d", n) }

func (n *Noisy) request(isList bool) error {
	// No deadline of its own ends a wait for the budget.
	ctx := context.Background()
	var units float64
	var err error
	if key := []byte(noisyKey(rand.IntN(keys - pageKeys))); isList {
		units, err = members.Charged(ctx, n.listUnread, &pb.RangeRequest{Key: key, RangeEnd: []byte("noisy0"), Limit: pageKeys})
	} else {
		units, err = members.Charged(ctx, n.writer.Put, &pb.PutRequest{Key: key, Value: value(valueBytes)})
	}
	n.charged.Add(int64(math.Round(units * 100)))
	return err
}

// unread leaves answers as they are: to decode lists would take more than the cores have left.
type unread struct{ encoding.CodecV2 }

func (unread) Unmarshal(mem.BufferSlice, any) error { return nil }

func (n *Noisy) listUnread(ctx context.Context, list *pb.RangeRequest, options ...grpc.CallOption) (*pb.RangeResponse, error) {
	return n.lister.Range(ctx, list, append(options, grpc.ForceCodecV2(unread{encoding.GetCodecV2("proto")}))...)
}
