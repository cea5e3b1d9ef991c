//! Tests of data directory identity and validation.

use std::{collections::BTreeMap, os::unix::fs::PermissionsExt};

use tempfile::TempDir;

use super::*;
use crate::proto::region::Recovery;

const DEFAULT: Token<'static> = Token { value: "etcd-cluster", is_set: false };

fn identity(cluster: u64, member: u64) -> Identity {
    Identity { cluster: ClusterId(cluster), member: MemberId(member) }
}

/// Returns every path under `path` with its contents.
fn tree(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(tree(&path));
            found.insert(path, Vec::new());
        } else {
            let content = std::fs::read(&path).unwrap();
            found.insert(path, content);
        }
    }
    found
}

/// Asserts that opening fails with `message` (`DIR` stands for `path`) and modifies nothing.
#[track_caller]
fn refuses(path: &Path, token: Token<'_>, message: &str) {
    let before = tree(path);
    let error = DataDir::open(path, token).unwrap_err().to_string();
    assert_eq!(error.replace(&path.display().to_string(), "DIR"), message);
    assert_eq!(tree(path), before);
}

#[test]
fn a_directory_keeps_its_identity() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("a/default.orrery");
    let mut dir = DataDir::open(&path, DEFAULT).unwrap();
    let incarnation = dir.incarnation();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(dir.identity(), None);
    assert!(!DataDir::holds_member(&path));
    dir.bind(identity(u64::MAX, 7)).unwrap();
    drop(dir);
    assert!(DataDir::holds_member(&path));
    let mut dir = DataDir::open(&path, DEFAULT).unwrap();
    assert_eq!(dir.incarnation(), incarnation);
    assert_eq!(dir.identity(), Some(identity(u64::MAX, 7)));
    dir.bind(identity(u64::MAX, 7)).unwrap();
    let error = dir.bind(identity(1, 8)).unwrap_err().to_string();
    let words = "belongs to member 7 of cluster ffffffffffffffff, not to member 8 of cluster 1";
    assert!(error.ends_with(words), "{error}");
}

#[test]
fn two_directories_are_two_incarnations() {
    let (one, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let one = DataDir::open(one.path(), DEFAULT).unwrap();
    let other = DataDir::open(other.path(), DEFAULT).unwrap();
    assert_ne!(one.incarnation(), other.incarnation());
}

#[test]
fn a_directory_in_use_is_refused_until_it_is_free() {
    let folder = TempDir::new().unwrap();
    let open = DataDir::open(folder.path(), DEFAULT).unwrap();
    refuses(folder.path(), DEFAULT, "--data-dir DIR is in use by another process");
    drop(open);
    DataDir::open(folder.path(), DEFAULT).unwrap();
}

#[test]
fn data_of_etcd_is_refused_with_the_command_that_imports_it() {
    for inside in ["member/wal/0-0.wal", "member/snap/db", "snap/db"] {
        let folder = TempDir::new().unwrap();
        std::fs::create_dir_all(folder.path().join(inside)).unwrap();
        refuses(
            folder.path(),
            DEFAULT,
            "--data-dir DIR contains etcd data; import it with `orrery snapshot restore` into a \
             new directory, or convert it with --adopt-etcd-data",
        );
    }
}

#[test]
fn another_cluster_or_a_newer_format_is_refused() {
    let folder = TempDir::new().unwrap();
    let path = folder.path();
    drop(DataDir::open(path, Token { value: "one", is_set: true }).unwrap());
    refuses(
        path,
        Token { value: "two", is_set: true },
        "--data-dir DIR belongs to a cluster with --initial-cluster-token \"one\", not \"two\"",
    );
    drop(DataDir::open(path, DEFAULT).unwrap());
    std::fs::write(path.join(IDENTITY_FILE), r#"{"format": 9, "shape": "new"}"#).unwrap();
    refuses(
        path,
        DEFAULT,
        &format!(
            "--data-dir DIR has format 9, and this release reads formats up to {FORMAT}; start a \
             newer release"
        ),
    );
}

#[test]
fn a_witness_stays_one_and_older_programs_leave_its_directory_alone() {
    let folder = TempDir::new().unwrap();
    let format = || match read(folder.path()) {
        Ok(Some(owner)) => owner.format,
        other => panic!("{other:?}"),
    };
    let mut dir = DataDir::open(folder.path(), DEFAULT).unwrap();
    let mut formats = vec![format()];
    for role in [Role::Witness, Role::Read, Role::Witness] {
        dir.hold(role).unwrap();
        formats.push(format());
    }
    assert_eq!(formats, [1, 2, 1, 2], "role may change until the directory is bound");
    dir.bind(identity(1, 7)).unwrap();
    drop(dir);
    let mut dir = DataDir::open(folder.path(), DEFAULT).unwrap();
    dir.hold(Role::Witness).unwrap();
    let error = dir.hold(Role::Voter).unwrap_err().to_string();
    let words = " belongs to a witness and cannot change role; remove the member from the \
         cluster and add it again, with a new --data-dir";
    assert!(error.starts_with("--role=voter: --data-dir ") && error.ends_with(words), "{error}");
}

#[test]
fn a_newer_format_that_was_noted_stays_whatever_else_is_written() {
    let folder = TempDir::new().unwrap();
    let format = || read(folder.path()).map_err(|error| error.to_string()).unwrap().unwrap().format;
    let mut dir = DataDir::open(folder.path(), DEFAULT).unwrap();
    let noted = dir.noted();
    assert_eq!((noted.format(), format()), (Format::FIRST, 1));
    dir.bind(identity(5, 7)).unwrap();
    noted.note(Format::FIRST).unwrap();
    assert_eq!(format(), 1, "older releases must still open it");
    dir.begin_recovery(Recovery { cluster_id: 6, revision: 1 }).unwrap();
    // This release cannot open the newer format either, so read the raw file.
    let newer = Format(Format::NEWEST.0 + 1);
    noted.note(newer).unwrap();
    let text = std::fs::read_to_string(folder.path().join(IDENTITY_FILE)).unwrap();
    assert!(
        text.contains(&format!(r#""format": {newer}"#)) && text.contains("recovering"),
        "{text}"
    );
    drop(dir);
    let error = DataDir::open(folder.path(), DEFAULT).unwrap_err().to_string();
    assert!(error.ends_with("start a newer release"), "{error}");
}

#[test]
fn what_is_not_readable_or_no_directory_is_refused() {
    let folder = TempDir::new().unwrap();
    std::fs::write(folder.path().join(IDENTITY_FILE), "{").unwrap();
    let words = "--data-dir DIR: orrery.json cannot be read: EOF while parsing an object at \
                 line 1 column 1";
    refuses(folder.path(), DEFAULT, words);
    let file = folder.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = DataDir::open(&file, DEFAULT).unwrap_err().to_string();
    assert!(error.ends_with("file: Not a directory (os error 20)"), "{error}");
}
