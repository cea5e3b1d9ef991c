package main

import (
	"syscall"

	"orrery.invalid/tests/members"
)

// The image is sparse, so only written blocks use memory.
const diskBytes, diskFiles = 4 << 30, 4096

// disk is a members.Disk in memory.
type disk struct{ *members.Disk }

// mountDisk creates a disk at dir. It covers the tmpfs that holds its image.
func mountDisk(dir string) *disk {
	check(syscall.Mount("tmpfs", dir, "tmpfs", 0, ""))
	return &disk{must(members.MountDisk(dir, diskBytes, diskFiles))}
}

func (d *disk) setFrozen(isFrozen bool) { check(d.SetFrozen(isFrozen)) }

// unmount removes the file system and the tmpfs below it.
func (d *disk) unmount() {
	check(d.Unmount())
	check(syscall.Unmount(d.Dir(), syscall.MNT_DETACH))
}
