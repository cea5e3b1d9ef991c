package members

import (
	"fmt"
	"net"
	"syscall"
	"testing"
)

func TestSocketOfFindsTheDialingEnd(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	listener, err := net.Listen("tcp", Loopback+":0")
	check(err)
	defer listener.Close()
	dialed, err := net.DialTCP("tcp", nil, listener.Addr().(*net.TCPAddr))
	check(err)
	defer dialed.Close()
	accepted, err := listener.Accept()
	check(err)
	defer accepted.Close()
	file, err := dialed.File()
	check(err)
	defer file.Close()
	info, err := file.Stat()
	check(err)
	want := fmt.Sprint(info.Sys().(*syscall.Stat_t).Ino)
	if got, _ := socketOf(accepted); got != want {
		t.Fatalf("got inode %q, want %s", got, want)
	}
}
