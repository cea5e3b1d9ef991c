//! Tests of the conversion, with a crash at every step.

use tempfile::TempDir;

use super::*;
use crate::{DataDir, RELEASE_GUARD, is_adopted};

const TOKEN: Token<'static> = Token { value: "t", is_set: false };

const IDENTITY: &str = r#"{"format": 1, "incarnation": "2a", "token": "t",
    "member": {"cluster_id": "1", "member_id": "2"}}"#;

fn put(path: &Path, name: &str, content: &str) {
    let file = path.join(name);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, content).unwrap();
}

/// Creates a directory of layout 1, whose log is in `log_dir`.
fn old_dir(log_dir: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let path = dir.path();
    put(path, IDENTITY_FILE, IDENTITY);
    for name in ["state/CURRENT", "keys.json", "starts", "snapshots/nightly.db", "notes"] {
        put(path, name, name);
    }
    put(path, "snapshots/rebuild/plain.db", "");
    put(path, &format!("{log_dir}/1.log"), "entries");
    if log_dir != LOG_DIR {
        symlink(log_dir, path.join(LOG_DIR)).unwrap();
    }
    dir
}

/// Interrupts the conversion of a directory from `create` at each step, and opens it again.
#[track_caller]
fn check(create: impl Fn() -> TempDir, was_adopted: bool) {
    for steps in 0.. {
        let dir = create();
        let (path, mut left) = (dir.path(), 0..steps);
        let mut crash = || left.next().map(drop).ok_or_else(|| io::Error::other("crash"));
        let has_finished = convert_observed(path, TOKEN, &mut crash).is_ok();
        let is_guarded = member_dir(path).join("wal").join(RELEASE_GUARD).exists();
        let is_whole =
            ["orrery.json", "log/1.log", "state"].iter().all(|it| path.join(it).exists());
        assert!(is_guarded || is_whole, "an earlier release would start after {steps} steps");

        let opened = DataDir::open(path, TOKEN).unwrap();
        assert_eq!((opened.incarnation(), opened.has_started()), (42, true), "{steps}");
        assert_eq!(is_adopted(path), was_adopted, "{steps}");
        let read = |name| fs::read_to_string(opened.member().join(name)).unwrap();
        assert_eq!(read("log/1.log"), "entries");
        for name in ["state/CURRENT", "keys.json", "starts"] {
            assert_eq!(read(name), name);
            assert!(!path.join(name).exists(), "{name}");
        }
        assert!(path.join("snapshots/nightly.db").exists() && path.join("notes").exists());
        assert!(!path.join("snapshots/rebuild").exists());
        if has_finished {
            assert!(steps > FILES.len());
            return;
        }
    }
}

fn adopted_dir() -> TempDir {
    let dir = old_dir(LOG_DIR);
    put(dir.path(), MEMBER_DIR, "adopted");
    put(dir.path(), "etcd-before-orrery/snap/db", "");
    dir
}

#[test]
fn keeps_all_files_wherever_the_log_is() {
    for log_dir in [LOG_DIR, "member/wal", "disk/wal"] {
        check(|| old_dir(log_dir), false);
    }
}

#[test]
fn keeps_a_store_behind_a_relative_link() {
    let linked = || {
        let dir = old_dir(LOG_DIR);
        fs::rename(dir.path().join(STATE_DIR), dir.path().join("ssd")).unwrap();
        symlink("ssd", dir.path().join(STATE_DIR)).unwrap();
        dir
    };
    check(linked, false);
}

#[test]
fn keeps_an_adoption_unless_its_member_was_replaced() {
    check(adopted_dir, true);
    let replaced = || {
        let dir = adopted_dir();
        put(dir.path(), ADOPTION_FILE, "{}");
        put(dir.path(), "damaged-20260101T000000.000Z/orrery.json", "");
        dir
    };
    check(replaced, false);
}

#[test]
fn refuses_a_directory_that_is_in_use_or_has_a_second_member() {
    let dir = old_dir(LOG_DIR);
    let lock = lock_dir(dir.path(), dir.path()).unwrap();
    assert!(matches!(convert(dir.path(), TOKEN), Err(Error::InUse(_))));
    assert!(!member_dir(dir.path()).exists());
    drop(lock);
    put(dir.path(), "member/orrery.json", IDENTITY);
    assert!(matches!(convert(dir.path(), TOKEN), Err(Error::TwoMembers(_))));
}

#[test]
fn reports_a_lost_identity_file() {
    let dir = old_dir(LOG_DIR);
    fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
    assert!(matches!(DataDir::open(dir.path(), TOKEN), Err(Error::IdentityMissing(_))));

    let dir = TempDir::new().unwrap();
    put(dir.path(), "log/0000000000000001.log", "entries");
    assert!(matches!(DataDir::open(dir.path(), TOKEN), Err(Error::IdentityMissing(_))));
}

#[test]
fn member_with_an_identity_needs_its_store_unless_it_is_adopting() {
    for is_adopting in [false, true] {
        let dir = if is_adopting { adopted_dir() } else { old_dir(LOG_DIR) };
        [LOG_DIR, STATE_DIR].iter().for_each(|it| fs::remove_dir_all(dir.path().join(it)).unwrap());
        fs::remove_file(dir.path().join(STARTS_FILE)).unwrap();
        assert_eq!(DataDir::open(dir.path(), TOKEN).unwrap().needs_store(), !is_adopting);
    }
}

#[test]
fn is_newly_converted_until_the_member_has_caught_up() {
    let dir = old_dir(LOG_DIR);
    let open = || DataDir::open(dir.path(), TOKEN).unwrap();
    drop(open());
    assert!(open().is_newly_converted());
    open().set_caught_up().unwrap();
    assert!(!open().is_newly_converted());
}

#[test]
fn restored_member_needs_a_log_once_it_has_run() {
    for has_run in [false, true] {
        let dir = TempDir::new().unwrap();
        put(dir.path(), IDENTITY_FILE, IDENTITY);
        put(dir.path(), "state/CURRENT", "");
        if has_run {
            put(dir.path(), LOCK_FILE, "");
        }
        assert_eq!(DataDir::open(dir.path(), TOKEN).unwrap().has_started(), has_run);
    }
}
