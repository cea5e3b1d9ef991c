//! Installs the programs that builds and tests need. Checkouts share them.

pub(crate) mod conda;
pub(crate) mod go;
pub(crate) mod helm;

use std::{
    fs,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use xshell::{Shell, cmd};

use crate::{
    rocksdb,
    task::{Task, cache, create_once, has_program, option, task},
};

pub(crate) const TASKS: &[Task] = &[
    task("setup", "install what plain cargo needs, including RocksDB", setup),
    task("peers", "build etcd, etcdctl and etcdutl, and print their directory", |sh| {
        println!("{}", go::peers(sh, None)?.display());
        Ok(())
    }),
];

/// What the fault tests use, as programs and their Debian packages.
pub(crate) const FAULT_TOOLS: &[(&str, &str)] = &[
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("iptables", "iptables"),
    ("nsenter", "util-linux"),
    ("fsfreeze", "util-linux"),
    ("mkfs.ext4", "e2fsprogs"),
    ("perl", "perl-base"),
    ("eatmydata", "eatmydata"),
];

/// Installs the Debian packages of those programs that are missing.
pub(crate) fn install(sh: &Shell, programs: &[(&str, &str)]) -> anyhow::Result<()> {
    let missing = programs.iter().filter(|(program, _)| !has_program(sh, program));
    install_packages(sh, missing.map(|(_, package)| *package))
}

/// Installs Debian packages, as root or through sudo.
pub(crate) fn install_packages<'a>(
    sh: &Shell,
    packages: impl IntoIterator<Item = &'a str>,
) -> anyhow::Result<()> {
    Ok(cmd!(sh, "tests/install-packages.sh {packages...}").quiet().run()?)
}

/// Installs what compiling the server needs, except for RocksDB.
pub(crate) fn install_compilers(sh: &Shell) -> anyhow::Result<()> {
    install(sh, &[("git", "git"), ("curl", "curl")])?;
    let find = cmd!(sh, "find /usr/lib /usr/lib64 -maxdepth 3 -name 'libclang*.so*'");
    let found = find.ignore_status().ignore_stderr().read()?;
    let has_libclang = found.lines().any(|path| !path.contains("libclang-cpp"));
    let is_missing = !has_libclang && option(sh, "LIBCLANG_PATH").is_none();
    install_packages(sh, is_missing.then_some("libclang-dev"))
}

/// Installs what compiling and running the Rust tests needs.
pub(crate) fn setup(sh: &Shell) -> anyhow::Result<()> {
    install_compilers(sh)?;
    // The `etcd-client` crate runs protoc, which needs the well-known types.
    let has_types = has_program(sh, "protoc")
        && cmd!(sh, "protoc --descriptor_set_out=/dev/null google/protobuf/descriptor.proto")
            .quiet()
            .ignore_stderr()
            .run()
            .is_ok();
    if !has_types && option(sh, "PROTOC_INCLUDE").is_none() {
        install_packages(sh, ["protobuf-compiler", "libprotobuf-dev"])?;
    }
    install(sh, &[("jq", "jq")])?;
    rocksdb::configure_checkout(sh)
}

/// Returns the path of cargo-nextest.
pub(crate) fn nextest(sh: &Shell) -> anyhow::Result<PathBuf> {
    let features = ["--no-default-features", "--features", "default-no-update"];
    cargo_tool(sh, "cargo-nextest", "0.9.132", &features)
}

/// Returns the path of a tool from crates.io. It comes from conda-forge if it is pinned there.
pub(crate) fn cargo_tool(
    sh: &Shell,
    name: &str,
    version: &str,
    flags: &[&str],
) -> anyhow::Result<PathBuf> {
    let dir = cache(&format!("tools/{name}-{version}"));
    create_once(&dir, |work| {
        let Err(why) = conda::download(sh, &work.join("bin"), &[name]) else { return Ok(()) };
        eprintln!("building {name}: {why}");
        // Optimizing a tool would take longer than it ever runs.
        cmd!(
            sh,
            "cargo install --debug --quiet --locked --root {work} {flags...} {name}@{version}"
        )
        .env_remove("CARGO_TARGET_DIR")
        .env("CARGO_PROFILE_DEV_DEBUG", "0")
        .run()?;
        Ok(())
    })?;
    Ok(dir.join("bin").join(name))
}

/// Returns the Prometheus that is installed, or else Debian's. That is only unpacked, since
/// installing it would start it.
pub(crate) fn prometheus(sh: &Shell) -> anyhow::Result<PathBuf> {
    if let Ok(installed) = cmd!(sh, "sh -c 'command -v prometheus'").read() {
        return Ok(installed.into());
    }
    let dir = cache("tools/prometheus");
    create_once(&dir, |work| {
        let _dir = sh.push_dir(work);
        let download = cmd!(sh, "apt-get download -qq prometheus").ignore_stdout();
        if download.run().is_err() {
            let sudo = (!is_root()).then_some("sudo");
            cmd!(sh, "env {sudo...} apt-get update -qq").ignore_stdout().run()?;
            download.run()?;
        }
        for package in sh.read_dir(work)? {
            cmd!(sh, "dpkg-deb --extract {package} .").run()?;
            fs::remove_file(package)?;
        }
        Ok(())
    })?;
    Ok(dir.join("usr/bin/prometheus"))
}

/// Returns the server of an earlier commit, which is built once. To use a published binary instead,
/// install it at that path.
pub(crate) fn earlier_server(sh: &Shell, commit: &str) -> anyhow::Result<PathBuf> {
    let binary = cache(&format!("peers/orrery-{commit}"));
    if !binary.exists() {
        let work = TempDir::with_prefix("orrery-previous-")?;
        let clone: &Path = work.path();
        cmd!(sh, "git clone --quiet --shared --no-checkout . {clone}").run()?;
        let _dir = sh.push_dir(clone);
        let _target = sh.push_env("CARGO_TARGET_DIR", clone.join("target"));
        cmd!(sh, "git checkout --quiet {commit}").run()?;
        cmd!(sh, "make setup").ignore_stdout().run()?;
        cmd!(sh, "cargo build --locked --bin orrery").run()?;
        cmd!(sh, "install -D --strip target/debug/orrery {binary}").run()?;
    }
    Ok(binary)
}

/// Returns whether this process runs as root.
pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}
