//! Detects paths that are commonly mistaken for a snapshot file: compressed files and directories.
//! Parsing them would only report corruption.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use orrery_cli::failure::{Failure, failed};
use orrery_etcd_format::EtcdDataDir;

/// Magic numbers of compressed files, and the tools that decompress them.
const COMPRESSION_MAGICS: &[(&[u8], &str)] = &[
    (b"\x1f\x8b", "gunzip"),
    (b"BZh", "bunzip2"),
    (b"\xfd7zXZ\0", "unxz"),
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"\x04\x22\x4d\x18", "unlz4"),
    (b"PK\x03\x04", "unzip"),
];

/// # Errors
/// Fails if `path` is a compressed file or a directory. An unreadable file is reported later, when
/// it is read.
pub(super) fn check_file(path: &str) -> Result<(), Failure> {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(8).read_to_end(&mut head));
    let format =
        COMPRESSION_MAGICS.iter().find(|(magic, _)| read.is_ok() && head.starts_with(magic));
    if let Some((_, tool)) = format {
        return Err(failed(format!("{path} is compressed: run {tool} on it first")));
    }
    if Path::new(path).is_dir() {
        return Err(failed(describe_dir(path)));
    }
    Ok(())
}

fn describe_dir(path: &str) -> String {
    let dir = Path::new(path);
    let abs = fs::canonicalize(dir).unwrap_or(dir.to_owned());
    let ancestor = |levels: usize| abs.ancestors().nth(levels).unwrap_or(&abs).display();
    if dir.join("member/snap/db").is_file() {
        format!("{path} is an etcd data directory; its database file is member/snap/db")
    } else if dir.join("snap/db").is_file() {
        format!("{path} is inside an etcd data directory: specify its root, {}", ancestor(1))
    } else if dir.join("db").is_file() {
        format!("{path} is inside an etcd data directory: specify its root, {}", ancestor(2))
    } else if orrery_data_dir::DataDir::exists(dir) {
        format!("{path} is a data directory; use `orrery snapshot save` on a running member")
    } else {
        format!("{path} is a directory")
    }
}

/// # Errors
/// Fails if the etcd data directory has no WAL.
pub(super) fn check_wal(etcd: &EtcdDataDir) -> Result<(), Failure> {
    match orrery_data_dir::has_etcd_log(&etcd.wal) {
        true => Ok(()),
        false => Err(failed(format!(
            "no etcd WAL in {}; if etcd ran with --wal-dir, pass that directory as \
             --source-wal-dir",
            etcd.wal.display()
        ))),
    }
}
