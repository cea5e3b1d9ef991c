//! Tests that other OS users cannot read files that contain keys or values.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use nix::sys::stat::{Mode, umask};
use tempfile::TempDir;

use orrery_testkit::members::Setup;

/// Lists a directory recursively. Follows symlinks and skips files that disappear.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.flat_map(|entry| [vec![entry.path()], tree(&entry.path())].concat()).collect()
}

fn mode(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|metadata| metadata.permissions().mode() & 0o777)
}

#[track_caller]
fn assert_private(dir: &Path) {
    let mut paths = tree(dir);
    assert!(paths.iter().any(|path| path.ends_with("CURRENT")), "{paths:?}");
    paths.retain(|path| mode(path).is_some_and(|mode| mode & 0o077 != 0));
    assert_eq!(paths, Vec::<PathBuf>::new());
}

#[tokio::test]
async fn data_is_private_even_with_open_existing_modes() {
    // Inherited by the members. No other test needs a different umask.
    umask(Mode::from_bits_truncate(0o022));
    let root = TempDir::new().unwrap();
    let tmp = |name: &str| root.path().join(name);
    let mut setup = Setup::new(1);
    let data_dir = setup.data_dirs[0].clone();
    fs::create_dir(&data_dir).unwrap();
    fs::create_dir(tmp("wal")).unwrap();
    setup.flags.extend([
        format!("--wal-dir={}", tmp("wal").display()),
        format!("--log-outputs=stderr,{}", tmp("member.log").display()),
        format!("--listen-metrics-urls=unix://{}", tmp("metrics.sock").display()),
    ]);
    let mut cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    client.put("secret", "value", None).await.unwrap();
    client.defragment().await.unwrap();
    assert_private(&data_dir);
    // These contain no values, and other processes need access to them.
    let modes = [&data_dir, &tmp("member.log"), &tmp("metrics.sock")].map(|path| mode(path));
    assert_eq!(modes, [0o755, 0o644, 0o755].map(Some));

    cluster.stop(0).await;
    for dir in ["member/log", "member/state"].map(|name| data_dir.join(name)) {
        for path in tree(&dir).into_iter().chain([dir]) {
            let open = if path.is_dir() { 0o755 } else { 0o644 };
            fs::set_permissions(&path, Permissions::from_mode(open)).unwrap();
        }
    }
    cluster.restart(&[0]).await.unwrap();
    assert_private(&data_dir);
}
