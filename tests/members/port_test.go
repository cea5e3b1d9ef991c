package members

import (
	"syscall"
	"testing"
)

func TestClosingAPortTwiceLeavesAReusedDescriptorOpen(t *testing.T) {
	first, err := Reserve()
	if err != nil {
		t.Fatal(err)
	}
	duplicate := first
	first.Close()
	// The system hands out the lowest free descriptor, which is the one that was just closed.
	second, err := Reserve()
	if err != nil {
		t.Fatal(err)
	}
	defer second.Close()
	duplicate.Close()
	if _, err := syscall.Getsockname(second.sockets[0]); err != nil {
		t.Fatalf("the socket of another port was closed: %v", err)
	}
}
