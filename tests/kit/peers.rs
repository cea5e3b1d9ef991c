//! Locates the etcd binary used for comparisons.

use std::{env, fs, path::PathBuf};

/// Returns `$ETCD` if set, otherwise the cached etcd binary.
pub fn etcd() -> Option<PathBuf> {
    let cached = || {
        let peers = PathBuf::from(env::var_os("HOME")?).join(".cache/orrery/peers");
        let dirs = fs::read_dir(peers).ok()?.filter_map(Result::ok);
        dirs.map(|dir| dir.path().join("etcd")).find(|binary| binary.is_file())
    };
    env::var_os("ETCD").filter(|path| !path.is_empty()).map(PathBuf::from).or_else(cached)
}
