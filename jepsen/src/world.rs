//! What a run takes place in: networks, disks and clocks that are the harness's own, and end with
//! it.

pub mod cpu_load;
pub mod isolate;
pub mod network;
pub mod packets;
pub mod probe;

use std::path::{Path, PathBuf};

use anyhow::Result;

pub use network::{Network, Side, Weather};
pub use testkit::disk::Disk;

/// Hosts for members, without anything that runs on them.
#[derive(Debug)]
pub struct World {
    /// For logs, images and whatever else the run leaves.
    pub directory: PathBuf,
    pub network: Network,
    pub disks: Vec<Disk>,
}

impl World {
    /// Makes hosts for this many members, below a directory that exists.
    ///
    /// # Errors This machine can't do it; the tool that failed says why.
    pub fn make(directory: &Path, hosts: usize) -> Result<World> {
        let network = Network::make(hosts)?;
        let disks: Result<Vec<Disk>> =
            (0..hosts).map(|host| Disk::make(directory, &format!("disk{host}"), 1)).collect();
        Ok(World { directory: directory.to_owned(), network, disks: disks? })
    }
}
