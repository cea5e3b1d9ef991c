package members

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"
)

// Loopback is where everything here listens unless something else is said.
const Loopback = "127.0.0.1"

// Port is a port of this machine that nobody else is given until it is closed: its sockets are bound and never
// listen, so a program can listen there, and while it is down nobody answers.
type Port struct {
	Number int
	// Host replaces 127.0.0.1 in Address, for a program in another network namespace.
	Host    string
	sockets []int
	// closed is shared by the copies of a Port. A second close would hit a reused file descriptor.
	closed *sync.Once
}

// Reserve finds a port that is free on all these addresses; on 127.0.0.1 if none is given.
func Reserve(addresses ...string) (Port, error) {
	if len(addresses) == 0 {
		addresses = []string{Loopback}
	}
	for range 100 {
		port := Port{closed: new(sync.Once)}
		var err error
		for _, address := range addresses {
			if err = port.bind(address); err != nil {
				break
			}
		}
		if err == nil {
			return port, nil
		}
		port.Close()
		if !errors.Is(err, syscall.EADDRINUSE) {
			return Port{}, err
		}
	}
	return Port{}, fmt.Errorf("no port is free on %v", addresses)
}

func (p *Port) bind(address string) error {
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	p.sockets = append(p.sockets, socket)
	if err := syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1); err != nil {
		return err
	}
	at := &syscall.SockaddrInet4{Port: p.Number, Addr: [4]byte(net.ParseIP(address).To4())}
	if err := syscall.Bind(socket, at); err != nil {
		return err
	}
	name, err := syscall.Getsockname(socket)
	if err != nil {
		return err
	}
	p.Number = name.(*syscall.SockaddrInet4).Port
	return nil
}

// Address is the port on Host, by default 127.0.0.1.
func (p Port) Address() string { return fmt.Sprintf("%s:%d", cmp.Or(p.Host, Loopback), p.Number) }

// Close lets the system give the port to others. Later calls do nothing.
func (p Port) Close() {
	if p.closed == nil {
		return
	}
	p.closed.Do(func() {
		for _, socket := range p.sockets {
			syscall.Close(socket)
		}
	})
}
