//! The release and the commit of this binary.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit. Only the binary's own crate is compiled with it, so that a new commit does
/// not rebuild the libraries.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the abbreviated commit, which development builds do not know.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}

/// Returns the release with the commit as build metadata, such as `0.2.0+0123456789ab`.
pub fn full() -> String {
    let release = env!("CARGO_PKG_VERSION");
    commit().map_or_else(|| release.to_owned(), |commit| format!("{release}+{commit}"))
}
