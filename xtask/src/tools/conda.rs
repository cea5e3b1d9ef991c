//! Prebuilt files from conda-forge for Linux on amd64, pinned by checksum.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use tempfile::TempDir;
use xshell::{Shell, cmd};

use crate::task::{has_program, option};

/// One file of a package.
pub(crate) struct Pin {
    /// `NAME=VERSION=BUILD`.
    pub(crate) package: &'static str,
    path: &'static str,
    pub(crate) sha256: &'static str,
}

const PINS: &[Pin] = &[
    Pin {
        package: "rocksdb=11.8.1=h5280e37_1_default",
        path: "lib/librocksdb.a",
        sha256: "8fede0587dfe3c34d9de2c511440970501919d27f2f97b1f19a3e169078fa39b",
    },
    Pin {
        package: "libstdcxx-devel_linux-64=16.2.0=h86e191b_107",
        path: "lib/gcc/x86_64-conda-linux-gnu/16.2.0/libstdc++.a",
        sha256: "d98becf54a78aa4a20be3c8d8be2905d2471b804f110e983205aaed710831fe8",
    },
    Pin {
        package: "cargo-nextest=0.9.132=hb17b654_0",
        path: "bin/cargo-nextest",
        sha256: "e087c328735a7c9665f6dec276656dc1283c159ee11b94891e8aa39ed71bf029",
    },
    Pin {
        package: "cargo-deny=0.19.0=hb17b654_0",
        path: "bin/cargo-deny",
        sha256: "cea45fd2366afc2b5ebdfcb6cff0a3b47f15f8969c369d49726e94fc63f03ddf",
    },
];

/// Returns the pin of the file `name`.
pub(crate) fn pin(name: &str) -> anyhow::Result<&'static Pin> {
    let found = PINS.iter().find(|pin| Path::new(pin.path).ends_with(name));
    found.with_context(|| format!("no prebuilt {name} is pinned"))
}

/// Fails if the user has asked for builds from source.
pub(crate) fn ensure_allowed(sh: &Shell) -> anyhow::Result<()> {
    ensure!(option(sh, "PREBUILT").as_deref() != Some("0"), "PREBUILT=0");
    Ok(())
}

/// Puts the files `names` into `dir`.
///
/// # Errors
/// Says why they are not available, and installs none. The caller then builds from source.
pub(crate) fn download(sh: &Shell, dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    let pins = names.iter().map(|name| pin(name)).collect::<anyhow::Result<Vec<_>>>()?;
    ensure_allowed(sh)?;
    ensure!(cfg!(target_arch = "x86_64"), "prebuilt files are only for amd64");
    ensure!(has_program(sh, "micromamba"), "micromamba is not installed");

    fs::create_dir_all(dir)?;
    let work = TempDir::new_in(dir)?;
    let prefix = work.path().join("env");
    let packages = pins.iter().map(|pin| pin.package);
    cmd!(sh, "micromamba create --yes --quiet --no-deps --always-copy --prefix {prefix}")
        .args(["--override-channels", "--channel", "conda-forge"])
        .args(packages)
        .read()
        .context("the download failed")?;
    for pin in &pins {
        let file = prefix.join(pin.path);
        let found = cmd!(sh, "sha256sum {file}").read()?;
        ensure!(found.starts_with(pin.sha256), "the checksum of {} differs", pin.path);
    }
    for (pin, name) in pins.iter().zip(names) {
        fs::rename(prefix.join(pin.path), dir.join(name))?;
    }
    Ok(())
}
