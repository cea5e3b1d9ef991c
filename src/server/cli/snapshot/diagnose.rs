//! What people mistake for a saved file: a packed one, or a directory around one. The error says
//! what it is, where reading it would only say that it is damaged.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use crate::etcd_format::LeftBehind;
use base::tool::failure::{Failure, failed};

/// How packed files begin, and what unpacks them.
const PACKED: &[(&[u8], &str)] = &[
    (b"\x1f\x8b", "gunzip"),
    (b"BZh", "bunzip2"),
    (b"\xfd7zXZ\0", "unxz"),
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"\x04\x22\x4d\x18", "unlz4"),
    (b"PK\x03\x04", "unzip"),
];

/// # Errors
/// The path can't be a saved file. An unreadable one is reported when it is read.
pub(super) fn refuse(path: &str) -> Result<(), Failure> {
    let mut first = Vec::new();
    let begins = File::open(path).and_then(|file| file.take(8).read_to_end(&mut first));
    let packed = PACKED.iter().find(|(begin, _)| begins.is_ok() && first.starts_with(begin));
    if let Some((_, tool)) = packed {
        return Err(failed(format!("{path} is packed: unpack it first, with {tool}")));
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
        format!("{path} is a data directory of etcd; the file in it is member/snap/db")
    } else if at.join("snap/db").is_file() {
        format!("{path} is a part of a data directory of etcd: give all of it, {}", above(1))
    } else if at.join("db").is_file() {
        format!("{path} is a part of a data directory of etcd: give all of it, {}", above(2))
    } else if at.join("orrery.json").is_file() {
        format!(
            "{path} is a data directory; `orrery snapshot save` makes a file of a running member"
        )
    } else {
        format!("{path} is a directory")
    }
}

/// # Errors
/// The data directory that etcd left behind lacks its log.
pub(super) fn refuse_without_log(left: &LeftBehind) -> Result<(), Failure> {
    match base::data_dir::has_etcd_log(&left.wal) {
        true => Ok(()),
        false => Err(failed(format!(
            "there is no log of etcd in {}; if etcd ran with --wal-dir, name the same directory with \
             --source-wal-dir",
            left.wal.display()
        ))),
    }
}
