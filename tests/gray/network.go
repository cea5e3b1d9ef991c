package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

const (
	// Jumbo frames reduce the CPU time of forwarding in this process.
	mtu = 9000
	// Packets in flight on a link; more are dropped. Enough for every delay and rate in faults.go.
	linkPackets = 4096
	// A link with limited bandwidth drops packets that would queue for longer.
	linkBuffer = 30 * time.Millisecond
)

// impairment describes one direction of a link. The zero value is a healthy link.
type impairment struct {
	// loss is the probability that a packet is dropped.
	loss  float64
	delay time.Duration
	// Each packet is delayed by up to this much more. Packets keep their order.
	jitter time.Duration
	// bytesPerSecond is unlimited if zero.
	bytesPerSecond int
}

var down = impairment{loss: 1}

// network has a namespace for each member. This process's namespace routes between them and holds the clients, whose
// packets are never impaired. From the first impairment on, peer packets pass through a TUN device, which needs
// neither netem nor a packet filter.
type network struct {
	dir    string
	device *os.File
	divert sync.Once
	links  [size][size]link
}

type link struct {
	impairment atomic.Pointer[impairment]
	packets    chan packet
	// busyUntil is when the queued packets will have been sent at the link's bandwidth.
	busyUntil time.Time
}

type packet struct {
	bytes []byte
	due   time.Time
}

// host is a member's address. Its third byte is the member's index.
func host(member int) string { return fmt.Sprintf("10.0.%d.2", member) }

// newNetwork configures the current network namespace, which must be new.
func newNetwork(dir string) *network {
	if len(must(net.InterfaceAddrs())) > 0 {
		log.Fatal("this program needs a new network namespace; use `make bench SUITE=gray-failures`")
	}
	n := &network{dir: dir, device: openTUN("faults")}
	// Packets return from the TUN device with a source address that belongs to another interface.
	for setting, value := range map[string]string{"ip_forward": "1", "conf/all/rp_filter": "0", "conf/faults/rp_filter": "0"} {
		check(os.WriteFile("/proc/sys/net/ipv4/"+setting, []byte(value), 0))
	}
	run(fmt.Sprintf("link set lo up\nlink set faults mtu %d txqueuelen %d up", mtu, linkPackets), "ip", "-batch", "-")
	for member := range size {
		n.attach(member)
		for to := range size {
			l := &n.links[member][to]
			l.packets = make(chan packet, linkPackets)
			go n.deliver(l)
		}
	}
	n.heal()
	go n.forward()
	return n
}

// namespace is the file that names a member's network namespace.
func (n *network) namespace(member int) string {
	return filepath.Join(n.dir, fmt.Sprint("net", member))
}

func (n *network) attach(member int) {
	namespace := n.namespace(member)
	check(os.WriteFile(namespace, nil, 0o600))
	run("", "unshare", "--net="+namespace, "true")
	expand := strings.NewReplacer("@", fmt.Sprint(member), "MTU", fmt.Sprint(mtu), "NAMESPACE", namespace).Replace
	run(expand(`link add member@ mtu MTU type veth peer name eth0 mtu MTU netns "NAMESPACE"
		address add 10.0.@.1/24 dev member@
		link set member@ up
		rule add iif member@ table 100`), "ip", "-batch", "-")
	run(expand(`link set lo up
		address add 10.0.@.2/24 dev eth0
		link set eth0 up
		route add 10.0.0.0/16 via 10.0.@.1`), "nsenter", "--net="+namespace, "ip", "-batch", "-")
}

// impair changes one direction of a link.
func (n *network) impair(from, to int, how impairment) {
	n.divert.Do(func() { run("", "ip", "route", "add", "10.0.0.0/16", "dev", "faults", "table", "100") })
	n.links[from][to].impairment.Store(&how)
}

// impairMember changes both directions of all links of a member.
func (n *network) impairMember(member int, how impairment) {
	for peer := range size {
		n.impair(member, peer, how)
		n.impair(peer, member, how)
	}
}

func (n *network) heal() {
	for from := range size {
		for to := range size {
			n.links[from][to].impairment.Store(&impairment{})
		}
	}
}

func (n *network) forward() {
	// Offsets in an IPv4 header of the third byte of each address.
	const source, destination = 14, 18
	buffer := make([]byte, mtu)
	for {
		bytes := buffer[:must(n.device.Read(buffer))]
		if bytes[0]>>4 == 4 && bytes[source] < size && bytes[destination] < size {
			n.links[bytes[source]][bytes[destination]].send(bytes, time.Now())
		}
	}
}

// send queues a copy of the packet, or drops it.
func (l *link) send(bytes []byte, now time.Time) {
	how := l.impairment.Load()
	wait := max(0, l.busyUntil.Sub(now))
	if rand.Float64() < how.loss || wait > linkBuffer {
		return
	}
	if how.bytesPerSecond > 0 {
		wait += time.Duration(len(bytes)) * time.Second / time.Duration(how.bytesPerSecond)
		l.busyUntil = now.Add(wait)
	}
	select {
	case l.packets <- packet{append([]byte(nil), bytes...), now.Add(wait + how.delay + rand.N(how.jitter+1))}:
	default:
	}
}

func (n *network) deliver(l *link) {
	for p := range l.packets {
		time.Sleep(time.Until(p.due))
		must(n.device.Write(p.bytes))
	}
}

func openTUN(name string) *os.File {
	descriptor := must(syscall.Open("/dev/net/tun", syscall.O_RDWR|syscall.O_CLOEXEC|syscall.O_NONBLOCK, 0))
	// The kernel's struct ifreq.
	request := struct {
		name  [syscall.IFNAMSIZ]byte
		flags uint16
		_     [22]byte
	}{flags: syscall.IFF_TUN | syscall.IFF_NO_PI}
	copy(request.name[:], name)
	_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(descriptor), syscall.TUNSETIFF, uintptr(unsafe.Pointer(&request)))
	if errno != 0 {
		log.Fatal("cannot create a TUN device: ", errno)
	}
	return os.NewFile(uintptr(descriptor), name)
}
