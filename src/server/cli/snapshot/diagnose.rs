//! Detects paths that are commonly mistaken for a snapshot file: compressed files and directories.
//! Parsing them would only report corruption.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use crate::etcd_format::LeftBehind;
use base::tool::failure::{Failure, failed};

/// Magic numbers of compressed files, and the tools that decompress them.
const PACKED: &[(&[u8], &str)] = &[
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
pub(super) fn refuse(path: &str) -> Result<(), Failure> {
    let mut first = Vec::new();
    let begins = File::open(path).and_then(|file| file.take(8).read_to_end(&mut first));
    let packed = PACKED.iter().find(|(begin, _)| begins.is_ok() && first.starts_with(begin));
    if let Some((_, tool)) = packed {
        return Err(failed(format!("{path} is compressed: run {tool} on it first")));
    }
    if Path::new(path).is_dir() {
        return Err(failed(directory(path)));
    }
    Ok(())
}

fn directory(path: &str) -> String {
    let at = Path::new(path);
    let whole = fs::canonicalize(at).unwrap_or(at.to_owned());
    let above = |levels: usize| whole.ancestors().nth(levels).unwrap_or(&whole).display();
    if at.join("member/snap/db").is_file() {
        format!("{path} is an etcd data directory; its database file is member/snap/db")
    } else if at.join("snap/db").is_file() {
        format!("{path} is inside an etcd data directory: specify its root, {}", above(1))
    } else if at.join("db").is_file() {
        format!("{path} is inside an etcd data directory: specify its root, {}", above(2))
    } else if at.join("orrery.json").is_file() {
        format!(
            "{path} is a data directory; use `orrery snapshot save` on a running member"
        )
    } else {
        format!("{path} is a directory")
    }
}

/// # Errors
/// Fails if the etcd data directory has no WAL.
pub(super) fn refuse_without_log(left: &LeftBehind) -> Result<(), Failure> {
    match base::data_dir::has_etcd_log(&left.wal) {
        true => Ok(()),
        false => Err(failed(format!(
            "no etcd WAL in {}; if etcd ran with --wal-dir, pass that directory as \
             --source-wal-dir",
            left.wal.display()
        ))),
    }
}
