package members

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
)

// FIFREEZE and FITHAW of linux/fs.h. Starting fsfreeze would take too long for a slow disk's short cycles.
const ioctlFreeze, ioctlThaw = 0xC0045877, 0xC0045878

// Disk is an ext4 file system on a loop device. While it is frozen, every write to it blocks in the kernel, and the
// writer cannot be killed. Run programs that use one under thaw-after.sh.
type Disk struct {
	root     *os.File
	isFrozen bool
}

// MountDisk creates a disk at dir with room for that many bytes and files, which needs root. Its sparse image is in
// the directory that the mount covers.
func MountDisk(dir string, bytes int64, files int) (*Disk, error) {
	image := dir + "/image"
	if err := errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, bytes)); err != nil {
		return nil, err
	}
	for _, command := range [][]string{
		{"mkfs.ext4", "-q", "-N", fmt.Sprint(files), "-E", "lazy_journal_init=1", image},
		{"mount", "-o", "loop,noatime", image, dir},
	} {
		if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
			return nil, fmt.Errorf("%s: %w: %s", command[0], err, output)
		}
	}
	root, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	return &Disk{root: root}, nil
}

// Dir is the mount point.
func (d *Disk) Dir() string { return d.root.Name() }

// SetFrozen freezes or thaws the disk. Calls must not be concurrent.
func (d *Disk) SetFrozen(isFrozen bool) error {
	if d.isFrozen == isFrozen {
		return nil
	}
	request := uintptr(ioctlThaw)
	if isFrozen {
		request = ioctlFreeze
	}
	if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, d.root.Fd(), request, 0); errno != 0 {
		return fmt.Errorf("cannot freeze or thaw %s: %w", d.Dir(), errno)
	}
	d.isFrozen = isFrozen
	return nil
}

// Unmount thaws and removes the file system. Its image remains.
func (d *Disk) Unmount() error {
	return errors.Join(d.SetFrozen(false), d.root.Close(), syscall.Unmount(d.Dir(), syscall.MNT_DETACH))
}
