//! The architecture of a release, and the toolchain for building it on another one.

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use xshell::{Cmd, Shell, cmd};

use crate::{
    optimised::rustc_detail,
    task::{cache, has_program, option, prepend_path},
    tools,
};

/// amd64 or arm64.
pub(crate) struct Architecture {
    /// The name in Debian, Go and OCI.
    pub(crate) debian: &'static str,
    /// The name in GNU and Rust.
    pub(crate) cpu: &'static str,
    /// Whether it differs from this machine's, so that its programs need an emulator.
    pub(crate) is_foreign: bool,
    /// The directory with its run-time libraries and their packages, in a cross build.
    pub(crate) sysroot: Option<PathBuf>,
}

impl Architecture {
    /// Returns this machine's architecture.
    pub(crate) fn of_host(sh: &Shell) -> anyhow::Result<Architecture> {
        Architecture::new(sh, None)
    }

    /// Returns the architecture that `ARCH` names, or else this machine's.
    pub(crate) fn selected(sh: &Shell) -> anyhow::Result<Architecture> {
        Architecture::new(sh, option(sh, "ARCH"))
    }

    /// Returns Rust's name of the target.
    pub(crate) fn triple(&self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu)
    }

    /// Returns the program that runs this architecture's programs, if they need one.
    pub(crate) fn emulator(&self) -> Option<String> {
        self.is_foreign.then(|| format!("qemu-{}-static", self.cpu))
    }

    /// Returns the command that runs a `program` of this architecture.
    pub(crate) fn command<'a>(&self, sh: &'a Shell, program: &Path) -> Cmd<'a> {
        self.emulator().map_or_else(|| sh.cmd(program), |emulator| sh.cmd(emulator).arg(program))
    }

    /// Returns the absolute paths of a program's shared libraries, as it finds them.
    pub(crate) fn libraries(&self, sh: &Shell, program: &Path) -> anyhow::Result<Vec<String>> {
        let list = match self.emulator() {
            Some(emulator) => cmd!(sh, "{emulator} -E LD_TRACE_LOADED_OBJECTS=1 {program}"),
            None => cmd!(sh, "ldd {program}"),
        };
        let list = list.read()?;
        Ok(list.split_whitespace().filter(|word| word.starts_with('/')).map(From::from).collect())
    }

    /// Installs the cross compiler, and run-time libraries below `dir`. Sets the variables of `sh`,
    /// and returns cargo's flags.
    pub(crate) fn use_cross_toolchain(
        &mut self,
        sh: &Shell,
        dir: &Path,
    ) -> anyhow::Result<Vec<String>> {
        let (gnu, triple) = (format!("{}-linux-gnu", self.cpu), self.triple());
        let (compiler, package) = (format!("{gnu}-g++"), format!("g++-{}", gnu.replace('_', "-")));
        let emulator = self.emulator().unwrap_or_default();
        tools::install(sh, &[(&compiler, &package), (&emulator, "qemu-user-static")])?;
        let linker = format!("CARGO_TARGET_{}_LINKER", triple.to_uppercase().replace('-', "_"));
        sh.set_var(linker, format!("{gnu}-gcc"));
        sh.set_var("OBJCOPY", format!("{gnu}-objcopy"));
        let sysroot = dir.join("sysroot");
        self.fetch_libraries(sh, &sysroot)?;
        sh.set_var("QEMU_LD_PREFIX", &sysroot);
        self.sysroot = Some(sysroot);

        let mut flags = vec![format!("--target={triple}")];
        if !sh.path_exists(cmd!(sh, "rustc --print target-libdir --target {triple}").read()?) {
            // The standard library is built from the sources of the same Rust version instead.
            ensure!(has_program(sh, "micromamba"), "run `rustup target add {triple}` first");
            let (version, host) = (rustc_detail(sh, "release")?, rustc_detail(sh, "host")?);
            let toolchain = cache(&format!("tools/rust-{version}"));
            if !toolchain.join("lib/rustlib/src").exists() {
                let names = ["rust".to_owned(), "rust-src".to_owned(), format!("rust-std-{host}")];
                cmd!(sh, "micromamba create --yes --quiet --no-deps --prefix {toolchain}")
                    .args(["--channel", "conda-forge"])
                    .args(names.map(|name| format!("{name}={version}")))
                    .run()?;
            }
            prepend_path(sh, &toolchain.join("bin"))?;
            sh.set_var("RUSTC_BOOTSTRAP", "1");
            flags.push("-Zbuild-std".to_owned());
        }
        Ok(flags)
    }

    fn new(sh: &Shell, name: Option<String>) -> anyhow::Result<Architecture> {
        let host = cmd!(sh, "dpkg --print-architecture").read()?;
        let (debian, cpu) = match name.as_deref().unwrap_or(&host) {
            "amd64" => ("amd64", "x86_64"),
            "arm64" => ("arm64", "aarch64"),
            other => bail!("ARCH must be amd64 or arm64, not {other:?}"),
        };
        Ok(Architecture { debian, cpu, is_foreign: debian != host, sysroot: None })
    }

    /// Unpacks Debian's current run-time libraries into `dir`, and keeps their packages there. The
    /// copies that come with the cross compiler get no security updates.
    fn fetch_libraries(&self, sh: &Shell, dir: &Path) -> anyhow::Result<()> {
        sh.remove_path(dir)?;
        sh.create_dir(dir.join("apt/partial"))?;
        let _dir = sh.push_dir(dir);
        let arch = self.debian;
        let apt = || {
            cmd!(sh, "apt-get -qq -o APT::Architecture={arch} -o APT::Architectures={arch}")
                .args(["-o", "APT::Sandbox::User=root", "-o", "Dir::State::status=/dev/null"])
                .args(["-o", &format!("Dir::State::Lists={}/apt", dir.display())])
                .args(["-o", &format!("Dir::Cache={}/apt", dir.display())])
        };
        apt().arg("update").run()?;
        apt().args(["download", "libc6", "libgcc-s1", "libstdc++6"]).run()?;
        for package in packages_in(sh, dir)? {
            cmd!(sh, "dpkg-deb --extract {package} .").quiet().run()?;
        }
        // The emulator would follow absolute links out of the directory.
        let format = "%p %l\n";
        let links = cmd!(sh, "find . -lname '/*' -printf {format}").read()?;
        for (link, target) in links.lines().filter_map(|line| line.split_once(' ')) {
            cmd!(sh, "ln -sfr .{target} {link}").quiet().run()?;
        }
        Ok(())
    }
}

/// Returns the Debian packages in `dir`.
pub(super) fn packages_in(sh: &Shell, dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = sh.read_dir(dir)?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "deb"));
    Ok(files)
}
