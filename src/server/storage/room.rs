//! Keeping large files from filling the disk.

use std::{fs::File, io};

use nix::sys::statvfs::fstatvfs;

/// Room on the disk that a file leaves to the log and the state.
const ROOM_BYTES: u64 = 256 << 20;

/// Whether more may be written to a file.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`], or the disk can't be asked.
pub(crate) fn check_room(file: &File) -> io::Result<()> {
    let disk = fstatvfs(file)?;
    match disk.blocks_available().saturating_mul(disk.fragment_size()) < ROOM_BYTES {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}
