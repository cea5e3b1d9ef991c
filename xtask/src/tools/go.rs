//! Go, and the etcd that is built with it.

use std::{fs, path::PathBuf};

use anyhow::{Context, ensure};
use serde_json::Value;
use xshell::{Shell, cmd};

use crate::task::{cache, create_once};

/// The toolchain that is downloaded if the system's cannot build `tests/go.mod`.
const VERSION: &str = "1.27.5";

/// Installs Debian's Go if there is none. It may be too old for anything but [`install`].
pub(crate) fn install_any(sh: &Shell) -> anyhow::Result<()> {
    super::install(sh, &[("go", "golang-go")])
}

/// Makes the shell's `go` one that can build `tests/go.mod`.
pub(crate) fn install(sh: &Shell) -> anyhow::Result<()> {
    install_any(sh)?;
    if is_usable(sh) {
        return Ok(());
    }
    eprintln!("downloading Go {VERSION}");
    let sums = sh.read_file("tests/go-toolchain.sum")?;
    // An old Go cannot read this project's go.mod.
    let _outside = sh.push_dir("/");
    let arch = cmd!(sh, "go env GOHOSTARCH").read()?;
    let version = format!("v0.0.1-go{VERSION}.linux-{arch}");
    let Module { dir: module, sum } = download(sh, &format!("golang.org/toolchain@{version}"))?;
    let expected = format!("golang.org/toolchain {version} {sum}");
    ensure!(sums.lines().any(|line| line == expected), "tests/go-toolchain.sum lacks {expected}");

    let dir = cache("tools/go");
    sh.remove_path(&dir)?;
    create_once(&dir, |work| {
        cmd!(sh, "cp -rT --no-preserve=mode {module} {work}").quiet().run()?;
        // A module has no executable files and no nested go.mod.
        cmd!(sh, "chmod -R +x {work}/bin {work}/pkg/tool").quiet().run()?;
        for file in cmd!(sh, "find {work} -name _go.mod").read()?.lines().map(PathBuf::from) {
            fs::copy(&file, file.with_file_name("go.mod"))?;
        }
        Ok(())
    })
}

/// A module in Go's cache.
pub(crate) struct Module {
    /// Its files, which are read-only.
    pub(crate) dir: PathBuf,
    /// Its checksum, as `go.sum` has it.
    sum: String,
}

/// Downloads the module `PATH@VERSION`.
pub(crate) fn download(sh: &Shell, module: &str) -> anyhow::Result<Module> {
    let json = cmd!(sh, "go mod download -json {module}").ignore_status().read()?;
    let download: Value = serde_json::from_str(&json)?;
    let field =
        |name| download[name].as_str().with_context(|| format!("go: {}", download["Error"]));
    Ok(Module { dir: field("Dir")?.into(), sum: field("Sum")?.to_owned() })
}

/// Builds etcd's programs, and returns their directory. `selection` is an argument of the script.
pub(crate) fn peers(sh: &Shell, selection: Option<&str>) -> anyhow::Result<PathBuf> {
    install(sh)?;
    Ok(cmd!(sh, "tests/interop/build-peers.sh {selection...}").read()?.into())
}

/// Since 1.21, `go` fetches the toolchain that go.mod requires, unless it is configured not to.
fn is_usable(sh: &Shell) -> bool {
    let _dir = sh.push_dir("tests");
    let output = |arguments: &[&str]| sh.cmd("go").args(arguments).ignore_stderr().read().ok();
    output(&["env", "GOTOOLCHAIN"]).is_some_and(|setting| !setting.is_empty())
        && output(&["list", "-m"]).is_some()
}
