package members

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// Cgroup is a child of this process's control group, with a memory limit. Creating one needs root.
type Cgroup struct {
	dir string
	// The file that counts OOM kills.
	events string
	// Holds the script of Wrap.
	home string
}

// NewCgroup creates a group whose processes share that many bytes, including their page cache.
func NewCgroup(limitBytes int64) (*Cgroup, error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return nil, err
	}
	parent, limit, events := restOfLine(string(own), "0::"), "memory.max", "memory.events"
	if v1 := restOfLine(string(own), ":memory:"); v1 != "" {
		parent, limit, events = "memory"+v1, "memory.limit_in_bytes", "memory.oom_control"
	}
	g := &Cgroup{events: events}
	if g.dir, err = os.MkdirTemp(filepath.Join("/sys/fs/cgroup", parent), "orrery-"); err != nil {
		return nil, fmt.Errorf("no memory cgroup: %w", err)
	}
	// The kernel creates the file only in a cgroup with the memory controller.
	if _, err = os.Stat(filepath.Join(g.dir, limit)); err == nil {
		err = os.WriteFile(filepath.Join(g.dir, limit), strconv.AppendInt(nil, limitBytes, 10), 0o644)
	}
	if err == nil {
		g.home, err = os.MkdirTemp("", "orrery-cgroup-")
	}
	if err != nil {
		g.Remove()
		return nil, fmt.Errorf("no memory cgroup: %w", err)
	}
	return g, nil
}

// Wrap returns a program that joins the group and then becomes binary, which thus sees the limit at startup.
func (g *Cgroup) Wrap(binary string) (string, error) {
	target, err := filepath.Abs(binary)
	if err != nil {
		return "", err
	}
	// Links spare the script any quoting.
	script := "#!/bin/sh -e\necho $$ >\"$0.group/cgroup.procs\"\nexec \"$0.binary\" \"$@\"\n"
	path := filepath.Join(g.home, "server")
	return path, errors.Join(os.Symlink(g.dir, path+".group"), os.Symlink(target, path+".binary"),
		os.WriteFile(path, []byte(script), 0o755))
}

// OOMKills returns how many of the group's processes the kernel has killed for lack of memory.
func (g *Cgroup) OOMKills() (int, error) {
	events, err := os.ReadFile(filepath.Join(g.dir, g.events))
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(restOfLine(string(events), "oom_kill "))
}

// Remove removes the group, whose processes must have ended.
func (g *Cgroup) Remove() {
	_ = os.Remove(g.dir)
	_ = os.RemoveAll(g.home)
}

// restOfLine returns what follows the first marker up to the end of its line, or "" if there is none.
func restOfLine(text, marker string) string {
	_, rest, _ := strings.Cut(text, marker)
	line, _, _ := strings.Cut(rest, "\n")
	return line
}
