//! Test environment: private networks, disks and clocks that are torn down with the harness.

pub mod cpu_load;
pub mod inject;
pub mod isolate;
pub mod network;
pub mod packets;
pub mod probe;

use std::path::{Path, PathBuf};

use anyhow::Result;

pub use network::{NetFaults, Network, Side};
pub use orrery_testkit::disk::Disk;

/// Usual size of a disk.
pub const DISK_MIB: u32 = 1024;

const ETHERNET_MTU: u32 = 1500;

/// Networks and disks for the members, without their processes.
#[derive(Debug)]
pub struct World {
    /// Holds logs, disk images and other artifacts.
    pub directory: PathBuf,
    pub network: Network,
    pub disks: Vec<Disk>,
}

impl World {
    /// Creates `hosts` hosts under an existing directory, each with a disk of `disk_mib` MiB.
    ///
    /// # Errors
    /// Fails with the underlying tool's error if this machine lacks support.
    pub fn create(directory: &Path, hosts: usize, disk_mib: u32) -> Result<World> {
        let network = Network::create(hosts, ETHERNET_MTU)?;
        let disks: Result<Vec<Disk>> = (0..hosts)
            .map(|host| Disk::create_mib(directory, &format!("disk{host}"), disk_mib))
            .collect();
        Ok(World { directory: directory.to_owned(), network, disks: disks? })
    }
}
