package members

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"
)

// Injector breaks links and disks through `jepsen inject`, which needs root and new network and mount namespaces.
// However this process ends, the injector then thaws its disks, because a process that writes to a frozen one cannot
// be killed.
type Injector struct {
	mutex    sync.Mutex
	requests io.Writer
	replies  *json.Decoder
}

// Host is the network namespace of a member.
type Host struct{ Address, Namespace string }

// Impairment describes one direction of a link. The zero value is a healthy link.
type Impairment struct {
	LossPercent int           `json:"loss_percent"`
	Delay       time.Duration `json:"delay_ns"`
	// Each packet is delayed by up to this much more. Packets keep their order.
	Jitter time.Duration `json:"jitter_ns"`
	// BytesPerSecond is unlimited if zero.
	BytesPerSecond int `json:"bytes_per_second"`
}

// Disk is an ext4 file system on a loop device. While it is frozen, every write to it blocks in the kernel.
type Disk struct {
	injector *Injector
	dir      string
}

// StartInjector starts the harness that the variable JEPSEN names.
func StartInjector() (*Injector, error) {
	command := exec.Command(os.Getenv("JEPSEN"), "inject")
	// Ctrl-C must not reach it. It ends when its input is closed.
	command.Stderr, command.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Setpgid: true}
	requests, errIn := command.StdinPipe()
	replies, errOut := command.StdoutPipe()
	if err := errors.Join(errIn, errOut, command.Start()); err != nil {
		return nil, fmt.Errorf("starting the program in JEPSEN, which make sets: %w", err)
	}
	return &Injector{requests: requests, replies: json.NewDecoder(replies)}, nil
}

// CreateHosts creates namespaces that are routed through this one. The packets of this one are never impaired.
func (i *Injector) CreateHosts(count int) ([]Host, error) { return i.call("hosts", count) }

// SetLinks replaces the impairments of all links, which are indexed by sender and receiver.
func (i *Injector) SetLinks(links [][]Impairment) error {
	_, err := i.call("links", links)
	return err
}

// MountDisk creates the directory dir with an empty disk. Its sparse image is beside it.
func (i *Injector) MountDisk(dir string, mebibytes int) (*Disk, error) {
	dir, err := filepath.Abs(dir)
	if err == nil {
		_, err = i.call("mount", []any{dir, mebibytes})
	}
	return &Disk{i, dir}, err
}

func (i *Injector) call(name string, argument any) ([]Host, error) {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	if err := json.NewEncoder(i.requests).Encode(map[string]any{name: argument}); err != nil {
		return nil, err
	}
	var reply struct {
		Ok  []Host
		Err string
	}
	if err := i.replies.Decode(&reply); err != nil {
		return nil, fmt.Errorf("the injector has not replied: %w", err)
	}
	if reply.Err != "" {
		return nil, errors.New(reply.Err)
	}
	return reply.Ok, nil
}

// Dir is the mount point.
func (d *Disk) Dir() string { return d.dir }

// SetFrozen freezes or thaws the disk.
func (d *Disk) SetFrozen(isFrozen bool) error {
	_, err := d.injector.call("frozen", []any{d.dir, isFrozen})
	return err
}

// Unmount thaws and removes the file system. Its image remains.
func (d *Disk) Unmount() error {
	_, err := d.injector.call("unmount", d.dir)
	return err
}
