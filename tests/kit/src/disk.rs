//! A fault-injectable disk: an ext4 image on a loop device that can lose power, fill up, slow down,
//! hang or fail.
//!
//! Killing a process never exposes a missing fsync, because the page cache survives.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::tool::run;

/// Perl script that calls `FS_IOC_SHUTDOWN` on a directory without flushing the journal. Every
/// Debian has Perl, and the ioctl would need `unsafe` in Rust.
const SHUTDOWN: &str = r#"
    sysopen(my $directory, $ARGV[0], 0) or die $!;
    my $without_flushing = pack("I", 2);
    ioctl($directory, 0x8004587d, $without_flushing) or die $!;
"#;

/// The cgroup v1 file that limits a device's write IOPS.
const THROTTLE: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device";

/// A mounted disk image. Unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Creates and mounts a sparse image, which uses only the space written to it.
    ///
    /// # Errors
    /// Fails if the host lacks a required tool or privilege.
    pub fn create(directory: &Path, name: &str, gibibytes: u32) -> Result<Disk> {
        Disk::create_mib(directory, name, gibibytes << 10)
    }

    /// Like [`Disk::create`], with the size in MiB.
    ///
    /// # Errors
    /// Fails if the host lacks a required tool or privilege.
    pub fn create_mib(directory: &Path, name: &str, mebibytes: u32) -> Result<Disk> {
        let image = directory.join(format!("{name}.ext4"));
        let mount = directory.join(name);
        fs::create_dir(&mount).with_context(|| mount.display().to_string())?;
        run("truncate", &["--size", &format!("{mebibytes}M"), utf8(&image)])?;
        run("mkfs.ext4", &["-q", "-F", utf8(&image)])?;
        let disk = Disk { image, mount };
        disk.mount()?;
        Ok(disk)
    }

    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates power loss: unsynced data is discarded and all further I/O fails.
    pub fn cut_power(&self) -> Result<()> {
        run("perl", &["-e", SHUTDOWN, utf8(&self.mount)]).map(drop)
    }

    /// Remounts the disk. No process may have a file open on it.
    pub fn restore_power(&self) -> Result<()> {
        self.unmount()?;
        self.mount()
    }

    /// Fills the disk until only `bytes_left` are free.
    pub fn fill(&self, bytes_left: u64) -> Result<()> {
        let free = run("stat", &["-f", "-c", "%a %S", utf8(&self.mount)])?;
        let (blocks, size) = free.trim().split_once(' ').context("stat -f prints two numbers")?;
        let free = blocks.parse::<u64>()? * size.parse::<u64>()?;
        let length = free.saturating_sub(bytes_left).to_string();
        run("fallocate", &["-l", &length, utf8(&self.ballast())]).map(drop)
    }

    pub fn unfill(&self) -> Result<()> {
        match fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Limits writes per second. 0 removes the limit.
    pub fn throttle(&self, iops: u32) -> Result<()> {
        let device = run("findmnt", &["-n", "-o", "MAJ:MIN", utf8(&self.mount)])?;
        let rule = format!("{} {iops}", device.trim());
        fs::write(THROTTLE, rule).with_context(|| THROTTLE.to_owned())
    }

    /// Blocks every write until [`Disk::thaw`]. Reads still succeed. A blocked process cannot be
    /// killed, so thaw the disk before waiting for one.
    pub fn freeze(&self) -> Result<()> {
        self.fsfreeze("--freeze")
    }

    /// Lets blocked writes continue. Fails if the disk is not frozen.
    pub fn thaw(&self) -> Result<()> {
        self.fsfreeze("--unfreeze")
    }

    fn fsfreeze(&self, action: &str) -> Result<()> {
        // After a failed remount, the directory belongs to the host's file system.
        let is_mounted = self.mount.metadata()?.dev() != self.image.metadata()?.dev();
        ensure!(is_mounted, "{} is not mounted", self.mount.display());
        run("fsfreeze", &[action, utf8(&self.mount)]).map(drop)
    }

    fn ballast(&self) -> PathBuf {
        self.mount.join("ballast")
    }

    fn mount(&self) -> Result<()> {
        run("mount", &["-o", "loop", utf8(&self.image), utf8(&self.mount)]).map(drop)
    }

    fn unmount(&self) -> Result<()> {
        run("umount", &[utf8(&self.mount)]).map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A frozen file system would keep its loop device after the unmount.
        let _ = self.thaw();
        // Not every host supports throttling.
        let _ = self.throttle(0);
        if let Err(error) = self.unmount() {
            eprintln!("failed to unmount disk: {error:#}");
        }
    }
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}
