//! Locates the real etcd that tests compare with.

use std::{env, path::PathBuf};

/// The module whose version `tests/go.mod` pins, as that file names it.
const SERVER_MODULE: &str = "go.etcd.io/etcd/server/v3 v";

/// Returns `ETCD` if set, otherwise the binary that `make peers` has built, if any. The cache may
/// also have older releases.
pub fn etcd() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let cached = || {
        let (_, rest) = include_str!("../../go.mod").split_once(SERVER_MODULE)?;
        let version = rest.split_whitespace().next()?;
        let built = variable("HOME")?.join(format!(".cache/orrery/peers/etcd-{version}/etcd"));
        built.is_file().then_some(built)
    };
    variable("ETCD").or_else(cached)
}
