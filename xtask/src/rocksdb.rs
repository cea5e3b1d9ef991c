//! Provides the RocksDB library, which `ROCKSDB_LIB_DIR` names to cargo.
//!
//! Without that variable, the crate `librocksdb-sys` compiles RocksDB in each target directory and
//! profile, which takes 18 minutes on two cores. The libraries here are kept in the cache.

mod source;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use xshell::{Shell, cmd};

pub(crate) use self::source::{Compiler, SourceBuild, crate_dir};
use crate::{
    task::{cache, create_once, option, option_or, sha256},
    tools::{self, conda},
};

/// Included by `.cargo/config.toml`.
const CARGO_CONFIG: &str = ".cargo/built.toml";

/// Returns whether cargo can be given a library from here. Linking one needs lld, which Rust uses
/// by default only on amd64.
pub(crate) fn is_wanted(sh: &Shell) -> bool {
    cfg!(target_arch = "x86_64") && option(sh, "ROCKSDB_LIB_DIR").is_none()
}

/// Makes every cargo command in this checkout link the prebuilt library, or else one that is built
/// from source.
pub(crate) fn configure_checkout(sh: &Shell) -> anyhow::Result<()> {
    if !is_wanted(sh) {
        return Ok(());
    }
    let library = match prebuilt(sh) {
        Ok(dir) => dir,
        Err(why) => {
            let build = SourceBuild::new(sh, Compiler::of_system(sh), &cache("rocksdb"))?;
            if !build.dir.exists() {
                eprintln!("not using a prebuilt RocksDB: {why:#}");
            }
            build.run()?;
            build.dir
        }
    };
    let config = format!("# Written by `make setup`.\n[env]\nROCKSDB_LIB_DIR = {library:?}\n");
    if sh.read_file(CARGO_CONFIG).ok().as_ref() != Some(&config) {
        sh.write_file(CARGO_CONFIG, config)?;
    }
    Ok(())
}

/// Returns the directory of conda-forge's library. Releases never use it.
fn prebuilt(sh: &Shell) -> anyhow::Result<PathBuf> {
    // Also if an earlier run has downloaded it.
    conda::ensure_allowed(sh)?;
    // The bindings and src/encrypted-fs are compiled against the crate's headers.
    let lock = sh.read_file("Cargo.lock")?;
    let version = bundled_version(&lock).context("Cargo.lock has no librocksdb-sys")?;
    let names = ["librocksdb.a", "libstdc++.a"];
    let (rocksdb, runtime) = (conda::pin(names[0])?, conda::pin(names[1])?);
    let is_pinned = rocksdb.package.starts_with(&format!("rocksdb={version}="));
    ensure!(is_pinned, "version {version} is not pinned");

    let key = sha256(sh, [rocksdb.sha256, runtime.sha256].concat())?;
    let dir = cache(&format!("rocksdb/prebuilt-{version}-{}", &key[..12]));
    create_once(&dir, |work| {
        // It needs a newer libstdc++ than Debian 12 has. The linker searches this directory first.
        conda::download(sh, work, &names)?;
        cmd!(sh, "strip --strip-debug {work}/libstdc++.a").quiet().run()?;
        add_codecs(sh, work)?;
        check_links(sh, work)
    })?;
    Ok(dir)
}

/// The library refers to these codecs, although the store uses only LZ4.
fn add_codecs(sh: &Shell, dir: &Path) -> anyhow::Result<()> {
    let system = Path::new("/usr/lib/x86_64-linux-gnu");
    let codecs =
        [("libsnappy.a", "libsnappy-dev"), ("libzstd.a", "libzstd-dev"), ("libz.a", "zlib1g-dev")];
    let missing = codecs.iter().filter(|(archive, _)| !system.join(archive).exists());
    tools::install_packages(sh, missing.map(|(_, package)| *package))?;
    for (archive, _) in codecs {
        sh.copy_file(system.join(archive), dir)?;
    }
    fs::rename(dir.join("librocksdb.a"), dir.join("rocksdb.a"))?;
    Ok(sh.write_file(dir.join("librocksdb.a"), "GROUP(rocksdb.a libsnappy.a libzstd.a libz.a)\n")?)
}

/// Cargo supplies LZ4. Any other undefined symbol means that the archives do not fit this system.
fn check_links(sh: &Shell, dir: &Path) -> anyhow::Result<()> {
    let cxx = option_or(sh, "CXX", "c++");
    let warnings = cmd!(sh, "{cxx} -x c++ - -o {dir}/probe -L{dir} -lrocksdb")
        .arg("-Wl,--undefined=rocksdb_open,--warn-unresolved-symbols")
        .env("LC_ALL", "C")
        .stdin("int main() {}")
        .read_stderr()?;
    let mut undefined = warnings.lines().filter(|line| line.contains("undefined reference"));
    let unknown = undefined.find(|line| !line.contains("LZ4_"));
    ensure!(unknown.is_none(), "it does not link here: {}", unknown.unwrap_or_default());
    Ok(sh.remove_path(dir.join("probe"))?)
}

/// Returns RocksDB's version, which is the build metadata of the crate's.
fn bundled_version(lock: &str) -> Option<&str> {
    let (_, rest) = lock.split_once("name = \"librocksdb-sys\"\n")?;
    rest.lines().next()?.split_once('+')?.1.strip_suffix('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prebuilt_library_has_the_version_of_the_crate() {
        let version = bundled_version(include_str!("../../Cargo.lock")).unwrap();
        let package = conda::pin("librocksdb.a").unwrap().package;
        assert!(package.starts_with(&format!("rocksdb={version}=")), "{package} is not {version}");
    }
}
