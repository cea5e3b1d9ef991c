//! Tests of data directory identity and validation.

use std::{collections::BTreeMap, os::unix::fs::PermissionsExt};

use tempfile::TempDir;

use super::*;
use orrery_proto::region::Recovery;

const DEFAULT: Token<'static> = Token { value: "etcd-cluster", is_set: false };

fn identity(cluster: u64, member: u64) -> Identity {
    Identity { cluster: ClusterId(cluster), member: MemberId(member) }
}

/// Returns every path under `path` with its contents.
fn tree(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(tree(&path));
            files.insert(path, Vec::new());
        } else {
            let content = std::fs::read(&path).unwrap();
            files.insert(path, content);
        }
    }
    files
}

/// Asserts that opening fails with `message` (`DIR` stands for `path`) and modifies nothing.
#[track_caller]
fn assert_rejects(path: &Path, token: Token<'_>, message: &str) {
    let before = tree(path);
    let error = DataDir::open(path, token).unwrap_err().to_string();
    assert_eq!(error.replace(&path.display().to_string(), "DIR"), message);
    assert_eq!(tree(path), before);
}

#[test]
fn member_has_moved_only_if_its_advertised_urls_differ_from_the_saved_ones() {
    let tmp = TempDir::new().unwrap();
    let [first, second] = ["http://a:2380", "http://b:2380"].map(|url| [url.to_owned()]);
    let mut dir = DataDir::open(tmp.path(), DEFAULT).unwrap();
    dir.bind(identity(1, 7)).unwrap();
    assert!(!dir.identity_file().has_moved(&first).unwrap());
    drop(dir);
    let file = DataDir::open(tmp.path(), DEFAULT).unwrap().identity_file();
    assert!(file.has_moved(&second).unwrap());
    assert!(!file.has_moved(&first).unwrap());
    file.save_advertised(&second).unwrap();
    assert!(!file.has_moved(&second).unwrap());
}

#[test]
fn persists_identity() {
    let tmp = TempDir::new().unwrap();
    let path = tmp.path().join("a/default.orrery");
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
    let expected = "belongs to member 7 of cluster ffffffffffffffff, not to member 8 of cluster 1";
    assert!(error.ends_with(expected), "{error}");
}

/// Root may read any directory, so this can fail only for other users.
#[test]
fn opens_in_unreadable_parent() {
    let tmp = TempDir::new().unwrap();
    let path = tmp.path().join("data");
    std::fs::create_dir(&path).unwrap();
    let set_mode = |mode| std::fs::set_permissions(&tmp, PermissionsExt::from_mode(mode)).unwrap();
    set_mode(0o111);
    let opened = DataDir::open(&path, DEFAULT);
    set_mode(0o700);
    opened.unwrap();
}

#[test]
fn incarnations_are_unique() {
    let (one, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let one = DataDir::open(one.path(), DEFAULT).unwrap();
    let other = DataDir::open(other.path(), DEFAULT).unwrap();
    assert_ne!(one.incarnation(), other.incarnation());
}

#[test]
fn rejects_locked_dir() {
    let tmp = TempDir::new().unwrap();
    let open = DataDir::open(tmp.path(), DEFAULT).unwrap();
    assert_rejects(tmp.path(), DEFAULT, "--data-dir DIR is in use by another process");
    drop(open);
    DataDir::open(tmp.path(), DEFAULT).unwrap();
}

#[test]
fn rejects_etcd_dir_with_import_hint() {
    for subpath in ["member/wal/0-0.wal", "member/snap/db", "member/snap/1-1.snap", "snap/db"] {
        let tmp = TempDir::new().unwrap();
        std::fs::create_dir_all(tmp.path().join(subpath)).unwrap();
        assert_rejects(
            tmp.path(),
            DEFAULT,
            "--data-dir DIR contains etcd data; import it with `orrery snapshot restore` into a \
             new directory, or convert it with --adopt-etcd-data",
        );
    }
}

#[test]
fn member_directory_is_the_whole_member() {
    let (from, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    DataDir::open(from.path(), DEFAULT).unwrap().bind(identity(1, 7)).unwrap();
    std::fs::rename(member_dir(from.path()), member_dir(to.path())).unwrap();
    assert_eq!(tree(from.path()), BTreeMap::new());
    assert_eq!(DataDir::open(to.path(), DEFAULT).unwrap().identity(), Some(identity(1, 7)));
    assert_rejects(
        &member_dir(to.path()),
        DEFAULT,
        "--data-dir DIR is the member directory of a data directory; pass its parent, in which it \
         must have the name `member`",
    );
}

#[test]
fn accepts_empty_directories_of_etcd() {
    let tmp = TempDir::new().unwrap();
    for name in ["member/snap", "member/wal"] {
        std::fs::create_dir_all(tmp.path().join(name)).unwrap();
    }
    DataDir::open(tmp.path(), DEFAULT).unwrap();
    assert!(tmp.path().join("member/snap").is_file());
}

#[test]
fn rejects_data_without_identity_file() {
    for name in ["member/log/1.log", "member/state/CURRENT"] {
        let tmp = TempDir::new().unwrap();
        std::fs::create_dir_all(tmp.path().join(name)).unwrap();
        assert_rejects(
            tmp.path(),
            DEFAULT,
            "--data-dir DIR has a log or a store, but member/orrery.json is missing; put it back, \
             or replace the member",
        );
    }
}

#[test]
fn rejects_other_token_or_newer_format() {
    let tmp = TempDir::new().unwrap();
    let path = tmp.path();
    drop(DataDir::open(path, Token { value: "one", is_set: true }).unwrap());
    assert_rejects(
        path,
        Token { value: "two", is_set: true },
        "--data-dir DIR belongs to a cluster with --initial-cluster-token \"one\", not \"two\"",
    );
    drop(DataDir::open(path, DEFAULT).unwrap());
    std::fs::write(member_dir(path).join(IDENTITY_FILE), r#"{"format": 999, "shape": "new"}"#)
        .unwrap();
    assert_rejects(
        path,
        DEFAULT,
        &format!(
            "--data-dir DIR has format 999, and this release reads formats up to {FORMAT}; start a \
             newer release"
        ),
    );
}

#[test]
fn witness_role_is_permanent_and_raises_format() {
    let tmp = TempDir::new().unwrap();
    let format = || read(tmp.path()).unwrap().unwrap().format;
    let mut dir = DataDir::open(tmp.path(), DEFAULT).unwrap();
    let mut formats = vec![format()];
    for role in [Role::Witness, Role::Read, Role::Witness] {
        dir.bind_role(role).unwrap();
        formats.push(format());
    }
    assert_eq!(formats, [1, 2, 1, 2], "role may change until the directory is bound");
    dir.bind(identity(1, 7)).unwrap();
    drop(dir);
    let mut dir = DataDir::open(tmp.path(), DEFAULT).unwrap();
    dir.bind_role(Role::Witness).unwrap();
    let error = dir.bind_role(Role::Voter).unwrap_err().to_string();
    let expected = " belongs to a witness and cannot change role; remove the member from the \
         cluster and add it again, with a new --data-dir";
    assert!(error.starts_with("--role=voter: --data-dir ") && error.ends_with(expected), "{error}");
}

#[test]
fn required_format_survives_other_writes() {
    let tmp = TempDir::new().unwrap();
    let format = || read(tmp.path()).unwrap().unwrap().format;
    let mut dir = DataDir::open(tmp.path(), DEFAULT).unwrap();
    let file = dir.identity_file();
    assert_eq!((file.format(), format()), (Format::FIRST, 1));
    dir.bind(identity(5, 7)).unwrap();
    file.require_format(Format::FIRST).unwrap();
    assert_eq!(format(), 1, "older releases must still open it");
    dir.begin_recovery(Recovery { cluster_id: 6, revision: 1 }).unwrap();
    // This release cannot open the newer format either, so read the raw file.
    let newer = Format(Format::NEWEST.0 + 1);
    file.require_format(newer).unwrap();
    let text = std::fs::read_to_string(member_dir(tmp.path()).join(IDENTITY_FILE)).unwrap();
    assert!(text.contains(&format!(r#""format": {newer}"#)), "{text}");
    assert!(text.contains("recovering"), "{text}");
    drop(dir);
    let error = DataDir::open(tmp.path(), DEFAULT).unwrap_err().to_string();
    assert!(error.ends_with("start a newer release"), "{error}");
}

#[test]
fn rejects_corrupt_identity_or_non_directory() {
    let tmp = TempDir::new().unwrap();
    drop(DataDir::open(tmp.path(), DEFAULT).unwrap());
    std::fs::write(member_dir(tmp.path()).join(IDENTITY_FILE), "{").unwrap();
    let expected = "--data-dir DIR: orrery.json cannot be read: EOF while parsing an object at \
                 line 1 column 1";
    assert_rejects(tmp.path(), DEFAULT, expected);
    let file = tmp.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = DataDir::open(&file, DEFAULT).unwrap_err().to_string();
    assert!(error.ends_with("file: Not a directory (os error 20)"), "{error}");
}
