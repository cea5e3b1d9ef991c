//! Archives whose bytes depend only on their contents and on `SOURCE_DATE_EPOCH`.

use std::path::Path;

use xshell::{Shell, cmd};

use crate::task::option_or;

/// Returns a tar file of what `arguments` select in `dir`. Files belong to root by default.
pub(super) fn tar(sh: &Shell, dir: &Path, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
    let time = epoch(sh);
    let tar = cmd!(sh, "tar --create --directory {dir} --format=gnu --sort=name --mtime=@{time}");
    Ok(tar.args(["--owner=0", "--group=0", "--numeric-owner"]).args(arguments).output()?.stdout)
}

/// Returns the compressed archive of the directory `name` in `parent`, readable by everybody.
pub(super) fn tarball(sh: &Shell, parent: &Path, name: &str) -> anyhow::Result<Vec<u8>> {
    gzip(sh, &tar(sh, parent, &["--mode=u=rwX,go=rX", name])?)
}

/// Compresses `content`, at `GZIP_LEVEL` or the highest level.
pub(super) fn gzip(sh: &Shell, content: &[u8]) -> anyhow::Result<Vec<u8>> {
    let level = option_or(sh, "GZIP_LEVEL", "9");
    Ok(cmd!(sh, "gzip -{level} --no-name").stdin(content).output()?.stdout)
}

/// Returns the time of all files, in RFC 3339.
pub(super) fn timestamp(sh: &Shell) -> anyhow::Result<String> {
    let time = epoch(sh);
    Ok(cmd!(sh, "date --utc --date=@{time} +%FT%TZ").read()?)
}

fn epoch(sh: &Shell) -> String {
    option_or(sh, "SOURCE_DATE_EPOCH", "0")
}
