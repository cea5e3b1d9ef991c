package main

import (
	"log"
	"os"
	"syscall"
)

const (
	// The image is sparse, so only written blocks use memory.
	diskBytes = 4 << 30
	// FIFREEZE and FITHAW of linux/fs.h. Starting fsfreeze would take too long for a slow disk's short cycles.
	ioctlFreeze, ioctlThaw = 0xC0045877, 0xC0045878
)

// disk is an ext4 file system in memory. While it is frozen, every write to it blocks in the kernel.
type disk struct {
	root     *os.File
	isFrozen bool
}

// mountDisk creates a disk at dir. It covers the tmpfs that holds its image.
func mountDisk(dir string) *disk {
	check(syscall.Mount("tmpfs", dir, "tmpfs", 0, ""))
	image := dir + "/image"
	check(os.WriteFile(image, nil, 0o600))
	check(os.Truncate(image, diskBytes))
	run("", "mkfs.ext4", "-q", "-N", "4096", "-E", "lazy_journal_init=1", image)
	run("", "mount", "-o", "loop,noatime", image, dir)
	return &disk{root: must(os.Open(dir))}
}

func (d *disk) setFrozen(isFrozen bool) {
	if d.isFrozen == isFrozen {
		return
	}
	request := uintptr(ioctlThaw)
	if isFrozen {
		request = ioctlFreeze
	}
	if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, d.root.Fd(), request, 0); errno != 0 {
		log.Fatalf("cannot freeze or thaw %s: %v", d.root.Name(), errno)
	}
	d.isFrozen = isFrozen
}

// unmount removes the file system and the tmpfs below it. The disk must not be frozen.
func (d *disk) unmount() {
	check(d.root.Close())
	for range 2 {
		check(syscall.Unmount(d.root.Name(), syscall.MNT_DETACH))
	}
}
