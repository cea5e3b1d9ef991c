//! The release binary, and the stored profile that guides its optimization.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread,
};

use anyhow::{Context, ensure};
use tempfile::TempDir;
use xshell::{Shell, cmd};

use crate::{
    bench,
    rocksdb::{self, Compiler, SourceBuild},
    task::{Task, cache, create_once, option, sha256, target, task, words},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("build", "the release binary (PGO=0 uses no profile, PGO_PROFILE=FILE another)", |sh| {
        shipped(sh).map(drop)
    }),
    task("profile", "record the profile that guides the optimization (45 minutes)", record_profile),
];

/// The version of clang and of the stored profile's format: the newest that Debian 12 has. The
/// later LLVM of rustc reads that format too.
const LLVM: &str = "22";

/// How the Rust code and RocksDB are compiled.
pub(crate) struct Settings {
    /// These replace the flags of `.cargo/config.toml`.
    pub(crate) rust_flags: Vec<String>,
    pub(crate) rocksdb: Compiler,
}

impl Settings {
    /// Returns the settings without a profile.
    pub(crate) fn new(rocksdb: Compiler) -> Settings {
        Settings { rust_flags: vec!["--cfg".into(), "tokio_unstable".into()], rocksdb }
    }

    /// Optimizes with the compressed profile `given`, which is unpacked below `parent`. Changes
    /// nothing if that fails.
    pub(crate) fn use_profile(
        &mut self,
        sh: &Shell,
        given: &Path,
        parent: &Path,
    ) -> anyhow::Result<()> {
        let content = sh.read_binary_file(given).context("`make profile` records a profile")?;
        // The flags must change with the profile, since they decide what is rebuilt.
        let dir = parent.join(format!("profile-{}", &sha256(sh, content)?[..12]));
        create_once(&dir, |work| unpack_profile(sh, given, work))?;
        self.add_profile_flag(sh, &format!("profile-use={}/orrery.profdata", dir.display()))?;
        sh.set_var("ORRERY_PROFILED_FUNCTIONS", dir.join("functions.txt"));
        Ok(())
    }

    /// Passes the Rust flags to the cargo commands of `sh`.
    pub(crate) fn export(&self, sh: &Shell) {
        sh.set_var("CARGO_ENCODED_RUSTFLAGS", self.rust_flags.join("\x1f"));
    }

    /// Builds RocksDB below `parent` and, meanwhile, the workspace's libraries, which mostly use
    /// one core. Later cargo commands of `sh` link that RocksDB.
    pub(crate) fn build_libraries(
        &self,
        sh: &Shell,
        parent: &Path,
        cargo_flags: &[String],
    ) -> anyhow::Result<()> {
        let rocksdb = SourceBuild::new(sh, self.rocksdb.clone(), parent)?;
        sh.set_var("ROCKSDB_LIB_DIR", &rocksdb.dir);
        thread::scope(|scope| {
            let rocksdb = scope.spawn(|| rocksdb.run());
            cmd!(sh, "cargo build {cargo_flags...} -p orrery-commands").run()?;
            rocksdb.join().expect("building RocksDB does not panic")
        })
    }

    /// `flag` is that of rustc and of clang, without its prefix.
    fn add_profile_flag(&mut self, sh: &Shell, flag: &str) -> anyhow::Result<()> {
        self.rocksdb.program = llvm_tool(sh, "clang++", "clang")?;
        // A local function is named after its unit, which is compiled in a temporary directory.
        let by_file_name = ["-mllvm", "-static-func-full-module-prefix=false"].map(str::to_owned);
        self.rocksdb.flags.extend([format!("-f{flag}")].into_iter().chain(by_file_name));
        self.rust_flags.push(format!("-C{flag}"));
        sh.set_var("RUSTC_WRAPPER", sh.current_dir().join("deploy/pgo/rustc.sh"));
        Ok(())
    }
}

/// Returns the path of the stored profile. Symbol names depend on the compiler and the machine.
pub(crate) fn stored_profile(sh: &Shell) -> anyhow::Result<PathBuf> {
    let (release, host) = (rustc_detail(sh, "release")?, rustc_detail(sh, "host")?);
    Ok(format!("deploy/pgo/rust-{release}-{host}.profdata.xz").into())
}

/// Returns the value of a line of `rustc -vV`.
pub(crate) fn rustc_detail(sh: &Shell, name: &str) -> anyhow::Result<String> {
    let details = cmd!(sh, "rustc -vV").read()?;
    let value = details.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.with_context(|| format!("rustc reports no {name}"))?.to_owned())
}

/// Builds the release binary with its symbols, and returns its path.
pub(crate) fn with_symbols() -> anyhow::Result<PathBuf> {
    // The caller's later cargo commands must not get these variables.
    let sh = &crate::task::shell()?;
    tools::install_compilers(sh)?;
    let mut settings = Settings::new(Compiler::of_system(sh));
    if option(sh, "PGO").as_deref() != Some("0") {
        if let Some(given) = option(sh, "PGO_PROFILE") {
            settings.use_profile(sh, given.as_ref(), &cache("pgo"))?;
        } else if let Err(why) = settings.use_profile(sh, &stored_profile(sh)?, &cache("pgo")) {
            eprintln!("{why:#}");
            eprintln!(
                "building without a profile; this binary uses more CPU time and memory than a release"
            );
        }
    }
    let own = if option(sh, "RUSTFLAGS").is_some() { "RUSTFLAGS" } else { "CARGO_BUILD_RUSTFLAGS" };
    settings.rust_flags.extend(words(sh, own));
    settings.export(sh);
    let flags = ["--release", "--locked"].map(str::to_owned);
    if rocksdb::is_wanted(sh) {
        settings.build_libraries(sh, &cache("rocksdb"), &flags)?;
    }
    cmd!(sh, "cargo build {flags...} -p orrery --bin orrery").run()?;
    Ok(target(sh, "release/orrery"))
}

/// Builds the release binary, with its symbols in a file beside it, and returns its path.
pub(crate) fn shipped(sh: &Shell) -> anyhow::Result<PathBuf> {
    let binary = with_symbols()?;
    separate_symbols(sh, &binary)?;
    Ok(binary)
}

/// Moves the symbols of `program`, if it has any, to `PROGRAM.debug`. That leaves a fifth of it.
pub(crate) fn separate_symbols(sh: &Shell, program: &Path) -> anyhow::Result<()> {
    if !cmd!(sh, "readelf --sections --wide {program}").read()?.contains(" .debug_line ") {
        return Ok(());
    }
    let (dir, name) = program.parent().zip(program.file_name()).context("not a file")?;
    let objcopy = option(sh, "OBJCOPY").unwrap_or("objcopy".to_owned());
    let work = TempDir::with_prefix_in(".symbols-", dir)?;
    let _dir = sh.push_dir(&work);
    cmd!(sh, "{objcopy} --only-keep-debug --compress-debug-sections=zlib {program} {name}.debug")
        .run()?;
    cmd!(sh, "{objcopy} --strip-all --add-gnu-debuglink={name}.debug {program} {name}").run()?;
    // Replaces the file, since cargo's has a second name, and somebody may be running it.
    Ok(cmd!(sh, "mv -f {name}.debug {name} {dir}").quiet().run()?)
}

/// Writes the profile and, for `deploy/build/link_order.rs`, the names of its functions.
fn unpack_profile(sh: &Shell, given: &Path, dir: &Path) -> anyhow::Result<()> {
    let profdata = llvm_tool(sh, "llvm-profdata", "llvm")?;
    tools::install(sh, &[("xz", "xz-utils")])?;
    let unpacked = cmd!(sh, "xz --decompress --force --stdout {given}").output()?;
    let profile = dir.join("orrery.profdata");
    fs::write(&profile, unpacked.stdout)?;
    let covered = cmd!(sh, "{profdata} show --covered {profile}").read();
    let covered = covered.with_context(|| format!("{} is not a profile", given.display()))?;
    // The names of local functions start with their unit and a semicolon.
    let names = BTreeSet::from_iter(covered.lines().filter_map(|line| line.rsplit(';').next()));
    ensure!(!names.is_empty(), "the profile {} is empty", given.display());
    Ok(fs::write(dir.join("functions.txt"), Vec::from_iter(names).join("\n") + "\n")?)
}

/// Returns the command of an LLVM tool of version [`LLVM`]. Installs Debian's `package` if needed.
fn llvm_tool(sh: &Shell, tool: &str, package: &str) -> anyhow::Result<String> {
    let found = cmd!(sh, "{tool} --version").ignore_stderr().read();
    if found.is_ok_and(|text| text.contains(&format!("version {LLVM}."))) {
        return Ok(tool.to_owned());
    }
    let program = format!("{tool}-{LLVM}");
    tools::install(sh, &[(&program, &format!("{package}-{LLVM}"))])?;
    Ok(program)
}

/// Builds a server that records profiles, and trains it.
fn record_profile(sh: &Shell) -> anyhow::Result<()> {
    go::install(sh)?;
    let speed = bench::speed_program(sh)?;
    let mut settings = Settings::new(Compiler::of_system(sh));
    settings.add_profile_flag(sh, "profile-generate")?;
    settings.export(sh);
    let rocksdb = instrumented_rocksdb(sh, settings.rocksdb)?;
    // With `--target`, the flags do not apply to build scripts.
    let (host, dir) = (rustc_detail(sh, "host")?, target(sh, "instrumented"));
    cmd!(sh, "cargo build --release --locked -p orrery --target {host} --target-dir {dir}")
        .env("ROCKSDB_LIB_DIR", &rocksdb)
        // Counters are inserted before link-time optimization, so that does not change the profile.
        .env("CARGO_PROFILE_RELEASE_LTO", "off")
        .env("CARGO_PROFILE_RELEASE_DEBUG", "false")
        .run()?;
    cmd!(sh, "rustup component add llvm-tools").run()?;
    let sysroot = cmd!(sh, "rustc --print sysroot").read()?;
    cmd!(sh, "deploy/pgo/train.sh {speed} {dir}/{host}/release/orrery")
        .arg(stored_profile(sh)?)
        .env("PROFDATA", llvm_tool(sh, "llvm-profdata", "llvm")?)
        .env("RUST_PROFDATA", format!("{sysroot}/lib/rustlib/{host}/bin/llvm-profdata"))
        .env("LD_LIBRARY_PATH", rocksdb)
        .run()?;
    Ok(())
}

/// Returns the directory of a RocksDB that records profiles. It is a shared library with its own
/// profiling runtime, because the layout of the counters differs between clang's and rustc's LLVM.
fn instrumented_rocksdb(sh: &Shell, compiler: Compiler) -> anyhow::Result<PathBuf> {
    tools::install_packages(sh, [format!("libclang-rt-{LLVM}-dev").as_str()])?;
    let clang = compiler.program.clone();
    let archive = SourceBuild::new(sh, compiler, &cache("rocksdb"))?;
    archive.run()?;
    let dir = archive.dir.join("shared");
    create_once(&dir, |work| {
        cmd!(sh, "{clang} -shared -fprofile-generate -o {work}/librocksdb.so -Wl,--whole-archive")
            .arg(archive.dir.join("librocksdb.a"))
            .arg("-Wl,--no-whole-archive")
            .run()?;
        Ok(())
    })?;
    Ok(dir)
}
