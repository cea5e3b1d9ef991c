//! Test environment: private networks, disks and clocks that are torn down with the harness.

pub mod cpu_load;
pub mod isolate;
pub mod network;
pub mod packets;
pub mod probe;

use std::path::{Path, PathBuf};

use anyhow::Result;

pub use network::{NetFaults, Network, Side};
pub use testkit::disk::Disk;

/// Networks and disks for the members, without their processes.
#[derive(Debug)]
pub struct World {
    /// Holds logs, disk images and other artifacts.
    pub directory: PathBuf,
    pub network: Network,
    pub disks: Vec<Disk>,
}

impl World {
    /// Creates `hosts` hosts under an existing directory.
    ///
    /// # Errors
    /// Fails with the underlying tool's error if this machine lacks support.
    pub fn create(directory: &Path, hosts: usize) -> Result<World> {
        let network = Network::create(hosts)?;
        let disks: Result<Vec<Disk>> =
            (0..hosts).map(|host| Disk::create(directory, &format!("disk{host}"), 1)).collect();
        Ok(World { directory: directory.to_owned(), network, disks: disks? })
    }
}
