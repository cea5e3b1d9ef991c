package members

import (
	"fmt"
	"net"
	"syscall"
	"testing"
)

func TestSocketOfFindsTheDialingEnd(t *testing.T) {
	listener := must(net.Listen("tcp", Loopback+":0"))
	defer listener.Close()
	dialed := must(net.DialTCP("tcp", nil, listener.Addr().(*net.TCPAddr)))
	defer dialed.Close()
	accepted := must(listener.Accept())
	defer accepted.Close()
	file := must(dialed.File())
	defer file.Close()
	info := must(file.Stat())
	want := fmt.Sprint(info.Sys().(*syscall.Stat_t).Ino)
	if got, _ := socketOf(accepted); got != want {
		t.Fatalf("got inode %q, want %s", got, want)
	}
}
