package members

import (
	"context"
	"encoding/json"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// Throughput returns what `orrery rate-limit` prints for a line of words.
func (t Tool) Throughput(line string) (string, error) {
	return t.run("rate-limit", strings.Fields(line))
}

// ThroughputAs does the same, and reads the JSON that it prints.
func (t Tool) ThroughputAs(value any, line string) error {
	output, err := t.Throughput(line + " --output=json")
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(output), value)
}

// Charged makes a call, and returns the request units that its answer names; 0 if it names none.
func Charged[Q, A any](ctx context.Context, call func(context.Context, Q, ...grpc.CallOption) (A, error), request Q) (float64, error) {
	var header metadata.MD
	_, err := call(ctx, request, grpc.Header(&header), grpc.MaxCallRecvMsgSize(1<<30))
	units, _ := strconv.ParseFloat(strings.Join(header.Get("x-ms-request-charge"), ""), 64)
	return units, err
}
