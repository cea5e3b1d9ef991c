package members

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
)

// nobody is who connects and is no member.
const nobody = -1

// Network is what members reach each other through: a relay for each, under whose address the others
// know it. A member that is cut off sends and receives nothing, and no connection is closed: what is
// under way waits, as it does for a cable that was pulled.
type Network struct {
	processes func() []*Process

	mutex  sync.Mutex
	healed *sync.Cond
	cut    map[int]bool
	// cutLinks has both directions of a link.
	cutLinks map[[2]int]bool
	delays   map[int]time.Duration
	relays   []*Relay
}

// NewNetwork takes a function that returns each member's process, or nil for one that does not run. The network calls
// it from other goroutines, to find the member that has opened a connection.
func NewNetwork(processes func() []*Process) *Network {
	n := &Network{processes: processes, cut: map[int]bool{}, cutLinks: map[[2]int]bool{}, delays: map[int]time.Duration{}}
	n.healed = sync.NewCond(&n.mutex)
	return n
}

// Attach makes the members of a cluster that has not started advertise relays as their peer URLs.
func (n *Network) Attach(c *Cluster) error {
	var peers []string
	for at, m := range c.Members {
		address, err := n.relay(at, m.Peer)
		if err != nil {
			return err
		}
		url := m.Scheme + "://" + address
		m.Set("--initial-advertise-peer-urls", url)
		peers = append(peers, m.Name+"="+url)
	}
	for _, m := range c.Members {
		m.Set("--initial-cluster", strings.Join(peers, ","))
	}
	return nil
}

// relay returns the address at which others reach a member's port.
func (n *Network) relay(member int, port Port) (string, error) {
	admit := func(near net.Conn) (func(), bool) {
		from := n.caller(near)
		return func() { n.wait(from, member) }, true
	}
	relay, err := StartRelay(port.Address(), RelayOptions{Admit: admit})
	if err != nil {
		return "", err
	}
	n.relays = append(n.relays, relay)
	return relay.Address(), nil
}

// wait holds what is sent between two members while one of them or their link is cut off, and for their delays.
func (n *Network) wait(from, to int) {
	n.mutex.Lock()
	for n.cut[from] || n.cut[to] || n.cutLinks[[2]int{from, to}] {
		n.healed.Wait()
	}
	delay := n.delays[from] + n.delays[to]
	n.mutex.Unlock()
	time.Sleep(delay)
}

// CutLink separates two members, which still reach all others, until either is healed.
func (n *Network) CutLink(a, b int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.cutLinks[[2]int{a, b}] = true
	n.cutLinks[[2]int{b, a}] = true
}

// Slow makes each of a member's connections carry at most 64 KiB per interval and direction, until it is healed.
// Bytes are delayed by one to two intervals.
func (n *Network) Slow(member int, interval time.Duration) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.delays[member] = interval
}

// CutOff isolates a member from its peers.
func (n *Network) CutOff(member int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.cut[member] = true
}

// Heal ends all faults of a member's links, and delivers what was held.
func (n *Network) Heal(member int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	delete(n.cut, member)
	delete(n.delays, member)
	maps.DeleteFunc(n.cutLinks, func(link [2]int, _ bool) bool { return link[0] == member || link[1] == member })
	n.healed.Broadcast()
}

// Close stops the relays.
func (n *Network) Close() {
	for _, relay := range n.relays {
		relay.Close()
	}
	n.mutex.Lock()
	defer n.mutex.Unlock()
	clear(n.cut)
	clear(n.cutLinks)
	n.healed.Broadcast()
}

// caller finds which member a connection comes from.
func (n *Network) caller(connection net.Conn) int {
	inode, found := socketOf(connection)
	for at, process := range n.processes() {
		if found && process != nil && holds(process.Command.Process.Pid, inode) {
			return at
		}
	}
	return nobody
}

// socketOf is the inode of the socket at the other end of a connection on this machine. It uses sock_diag(7), because
// reading /proc/net/tcp on a busy machine takes longer than members wait for a connection.
func socketOf(connection net.Conn) (string, bool) {
	const sockDiagByFamily, inodeOffset = 20, syscall.NLMSG_HDRLEN + 68
	// A netlink header and the kernel's struct inet_diag_req_v2.
	request := struct {
		Header                 syscall.NlMsghdr
		Family, Protocol, _, _ uint8
		States                 uint32
		Ports                  [2][2]byte
		Addresses              [2][16]byte
		Interface              uint32
		Cookie                 uint64
	}{Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, States: math.MaxUint32, Cookie: math.MaxUint64}
	request.Header = syscall.NlMsghdr{Len: uint32(binary.Size(request)), Type: sockDiagByFamily, Flags: syscall.NLM_F_REQUEST}
	for at, end := range []*net.TCPAddr{connection.RemoteAddr().(*net.TCPAddr), connection.LocalAddr().(*net.TCPAddr)} {
		binary.BigEndian.PutUint16(request.Ports[at][:], uint16(end.Port))
		copy(request.Addresses[at][:], end.IP.To4())
	}
	descriptor, err := syscall.Socket(syscall.AF_NETLINK, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, syscall.NETLINK_INET_DIAG)
	if err != nil {
		return "", false
	}
	kernel := os.NewFile(uintptr(descriptor), "sock_diag")
	defer kernel.Close()
	if binary.Write(kernel, binary.NativeEndian, request) != nil {
		return "", false
	}
	response := make([]byte, 1024)
	if _, err := kernel.Read(response); err != nil || binary.NativeEndian.Uint16(response[4:]) != sockDiagByFamily {
		return "", false
	}
	return fmt.Sprint(binary.NativeEndian.Uint32(response[inodeOffset:])), true
}

// holds tells whether a process has a socket open.
func holds(pid int, inode string) bool {
	files, err := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	if err != nil {
		return false
	}
	for _, file := range files {
		if target, err := os.Readlink(file); err == nil && target == "socket:["+inode+"]" {
			return true
		}
	}
	return false
}
