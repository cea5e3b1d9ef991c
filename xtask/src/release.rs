//! Builds all files of a release of HEAD. On the same Debian with the same toolchains, they have
//! the same bytes wherever the checkout and the caches are.

mod architecture;
mod archive;
pub(crate) mod image;
mod sbom;

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use nix::sys::stat::{Mode, umask};
use serde_json::Value;
use tempfile::TempDir;
use xshell::{Shell, cmd};

pub(crate) use self::architecture::Architecture;
use crate::{
    checks::shipped,
    optimised::{self, Settings},
    rocksdb::Compiler,
    task::{Task, cache, option, option_or, target, task},
    tools::{self, go},
};

/// Where `make release` puts its files.
pub(crate) const OUT: &str = "deploy/out/release";

pub(crate) const TASKS: &[Task] = &[
    task("deb", "the Debian package and its debug symbols, in deploy/out/", |sh| deb(sh).map(drop)),
    task("image-layer", "the files of the container image, in deploy/out/layer.tar", |sh| {
        image_layer(sh).map(drop)
    }),
    task("release", "all files, in deploy/out/release/ (REGISTRY=HOST/PATH, ARCH=arm64)", |sh| {
        release(sh).map(drop)
    }),
    task("release-test", "serve from each file, and from `cargo install` (root)", test),
    task("arm64-test", "the same for arm64, emulated if necessary (root)", |sh| {
        sh.set_var("ARCH", "arm64");
        test(sh)
    }),
    task("reproducible-test", "build a release again from nothing, and compare", reproduce),
];

/// Builds the package of this checkout, and returns its path.
pub(crate) fn deb(sh: &Shell) -> anyhow::Result<PathBuf> {
    let binary = optimised::with_symbols()?;
    package(sh, &Architecture::of_host(sh)?, &binary, Path::new("deploy/out"))
}

/// Builds the files of the image for `deploy/Dockerfile`, and returns the path of their archive.
pub(crate) fn image_layer(sh: &Shell) -> anyhow::Result<PathBuf> {
    let (arch, work) = (Architecture::of_host(sh)?, TempDir::with_prefix("orrery-layer-")?);
    let (server, etcdctl) = (work.path().join("orrery"), work.path().join("etcdctl"));
    sh.cmd("strip").args(["--strip-debug", "-o"]).arg(&server).arg(shipped(sh)?).run()?;
    build_etcdctl(sh, &arch, &etcdctl)?;
    let archive = PathBuf::from("deploy/out/layer.tar");
    sh.write_file(&archive, image::layer(sh, &arch, &server, &etcdctl)?)?;
    Ok(archive)
}

/// Builds a static etcdctl without symbols, from the version that `tests/go.mod` pins.
pub(crate) fn build_etcdctl(sh: &Shell, arch: &Architecture, file: &Path) -> anyhow::Result<()> {
    go::install(sh)?;
    // Without inlining it is smaller, which keeps the image under 80 MB.
    cmd!(sh, "go build -C tests -trimpath -buildvcs=false -gcflags=all=-l '-ldflags=-s -w'")
        .args(["-o".as_ref(), file.as_os_str(), "go.etcd.io/etcd/etcdctl/v3".as_ref()])
        .envs([("CGO_ENABLED", "0"), ("GOARCH", arch.debian)])
        .run()?;
    Ok(())
}

fn release(caller: &Shell) -> anyhow::Result<Architecture> {
    // The caller's later commands must not get the variables of this build.
    let sh = &crate::task::shell()?;
    let is_clean = cmd!(sh, "git status --porcelain").read()?.is_empty();
    ensure!(is_clean, "a release is built from a commit; commit the changes first");
    let mut arch = Architecture::selected(caller)?;
    tools::install_compilers(sh)?;
    tools::install(sh, &[("dpkg-shlibdeps", "dpkg-dev")])?;
    go::install(sh)?;
    cargo_deb(sh)?;

    umask(Mode::from_bits_truncate(0o022));
    let commit = cmd!(sh, "git rev-parse --short=12 HEAD").read()?;
    sh.set_var("ORRERY_COMMIT", &commit);
    sh.set_var("SOURCE_DATE_EPOCH", cmd!(sh, "git log -1 --format=%ct").read()?);
    sh.set_var("LC_ALL", "C");
    sh.set_var("TZ", "UTC");
    let binary = compile(sh, &mut arch)?;

    let work = TempDir::with_prefix("orrery-release-")?;
    let files = sh.create_dir(work.path().join("out"))?;
    let version = assemble(sh, &arch, &binary, work.path(), &files)?;
    let names = sh.read_dir(&files)?.into_iter().filter_map(|file| Some(file.file_name()?.into()));
    let sums = {
        let _dir = sh.push_dir(&files);
        sh.cmd("sha256sum").args::<Vec<PathBuf>>(names.collect()).read()?
    };
    sh.write_file(files.join("SHA256SUMS"), format!("{sums}\n"))?;
    sh.remove_path(OUT)?;
    sh.create_dir(OUT)?;
    sh.read_dir(&files)?.iter().try_for_each(|file| sh.copy_file(file, OUT))?;
    println!("{sums}\nrelease {version} of {commit} for {} is in {OUT}", arch.debian);
    Ok(arch)
}

/// Compiles the server without any path or property of this machine, and returns its path.
fn compile(sh: &Shell, arch: &mut Architecture) -> anyhow::Result<PathBuf> {
    // Compilers record directories without symbolic links, so the mappings must not have any.
    let own = sh.create_dir(target(sh, "reproducible"))?.canonicalize()?;
    let home = cargo_home(sh)?.canonicalize()?;
    sh.set_var("CARGO_TARGET_DIR", &own);
    sh.set_var("CARGO_HOME", &home);
    let mut flags = ["--release", "--locked"].map(str::to_owned).to_vec();
    let mut compiler = Compiler { flags: Vec::new(), ..Compiler::of_system(sh) };
    if arch.is_foreign {
        flags.extend(arch.use_cross_toolchain(sh, &own)?);
        compiler.program = format!("{}-linux-gnu-g++", arch.cpu);
    }

    // Paths end up in panic messages, assertions and debug information.
    compiler.flags.push(format!("-ffile-prefix-map={}=/cargo", home.display()));
    sh.set_var(
        "CFLAGS",
        format!("{} -ffile-prefix-map={}=/target", compiler.flags[0], own.display()),
    );
    // jemalloc would take these from the machine that builds it. Linux maps memory beyond 48 bits
    // only on request.
    sh.set_var("JEMALLOC_SYS_WITH_LG_VADDR", "48");
    sh.set_var("JEMALLOC_SYS_WITH_LG_HUGEPAGE", "21");
    if arch.debian == "arm64" {
        compiler.flags.push("-march=armv8-a+crc+aes+crypto".to_owned());
        // jemalloc aborts if the kernel's pages are larger than it was built for.
        sh.set_var("JEMALLOC_SYS_WITH_LG_PAGE", "16");
    }
    sh.set_var("CXXFLAGS", compiler.flags.join(" "));
    let mut settings = Settings::new(compiler);
    let sysroot = cmd!(sh, "rustc --print sysroot").read()?.into();
    // Later mappings take precedence.
    let mappings = [(sh.current_dir(), "orrery"), (home, "cargo"), (sysroot, "rust")];
    for (path, name) in mappings.into_iter().chain([(own.clone(), "target")]) {
        settings.rust_flags.push(format!("--remap-path-prefix={}=/{name}", path.display()));
    }
    // Only the stored profile keeps a release reproducible. The one for amd64 must exist.
    let profile = optimised::stored_profile(sh)?;
    if !arch.is_foreign && (arch.debian == "amd64" || profile.exists()) {
        settings.use_profile(sh, &profile, &own)?;
    }
    settings.export(sh);
    settings.build_libraries(sh, &own.join("rocksdb"), &flags)?;

    // GNU ld does not look back for the compression libraries that the separate RocksDB needs.
    // Rust's lld does, but is the default only on amd64.
    let libdir = cmd!(sh, "rustc --print target-libdir").read()?;
    let lld = ["-Clink-arg=-fuse-ld=lld".into(), format!("-Clink-arg=-B{libdir}/../bin/gcc-ld")];
    let lld = if arch.debian == "amd64" { &[] } else { lld.as_slice() };
    cmd!(sh, "cargo rustc {flags...} -p orrery --bin orrery -- {lld...}").run()?;
    let subdirectory = if arch.is_foreign { arch.triple() } else { String::new() };
    Ok(own.join(subdirectory).join("release/orrery"))
}

/// Writes the files of the release of `binary` into `out`, and returns its version.
fn assemble(
    sh: &Shell,
    arch: &Architecture,
    binary: &Path,
    work: &Path,
    out: &Path,
) -> anyhow::Result<String> {
    let versions = arch.command(sh, binary).args(["version", "-w", "json"]).read()?;
    let versions: Value = serde_json::from_str(&versions)?;
    let field = |name| versions[name].as_str().with_context(|| format!("no {name} in {versions}"));
    let (version, etcd_version) = (field("version")?, field("etcdVersion")?);
    let name = format!("orrery-{version}-linux-{}", arch.debian);
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    package(sh, arch, binary, out)?;

    let tree = work.join(&name);
    let bin = sh.create_dir(tree.join("bin"))?;
    let (orrery, etcdctl) = (bin.join("orrery"), bin.join("etcdctl"));
    sh.copy_file(binary, &orrery)?;
    optimised::separate_symbols(sh, &orrery)?;
    fs::rename(bin.join("orrery.debug"), file("debug"))?;
    build_etcdctl(sh, arch, &etcdctl)?;
    symlink("orrery", bin.join("etcdutl"))?;
    let share = binary.with_file_name("share");
    cmd!(sh, "cp -r {share} {tree}").quiet().run()?;
    let manual = cmd!(sh, "git archive HEAD LICENSE ':(glob)*.md' docs").output()?.stdout;
    cmd!(sh, "tar --extract --directory {tree}").stdin(manual).quiet().run()?;
    // systemd then searches /usr/local/bin and /usr/bin.
    let unit = sh.read_file("deploy/systemd/orrery.service")?;
    let unit = unit.replace("\nExecStart=/usr/bin/", "\nExecStart=");
    sh.write_file(tree.join("orrery.service"), unit)?;
    sh.write_file(file("tar.gz"), archive::tarball(sh, work, &name)?)?;

    // kubeadm runs REPOSITORY/etcd:TAG, and compares the tag with etcd's version.
    let registry = option_or(sh, "REGISTRY", "localhost");
    let for_kubeadm = format!("{registry}/orrery/etcd:{etcd_version}-orrery.{version}");
    let names = [format!("{registry}/orrery:{version}"), for_kubeadm];
    sh.write_file(file("oci.tar"), image::server(sh, arch, &orrery, &etcdctl, &names)?)?;
    sh.write_file(file("cdx.json"), format!("{:#}\n", sbom::of(sh, arch, &versions, &etcdctl)?))?;

    cmd!(sh, "cp -r --dereference deploy/helm/orrery {work}").quiet().run()?;
    let values = work.join("orrery/values.yaml");
    let repository = format!("\n  repository: {registry}/");
    sh.write_file(
        &values,
        sh.read_file(&values)?.replace("\n  repository: localhost/", &repository),
    )?;
    sh.write_file(
        out.join(format!("orrery-{version}.tgz")),
        archive::tarball(sh, work, "orrery")?,
    )?;
    Ok(version.to_owned())
}

/// Writes the man pages and completions of `binary` into `share` beside it, and the packages into
/// `out`. Returns the path of the main package.
fn package(sh: &Shell, arch: &Architecture, binary: &Path, out: &Path) -> anyhow::Result<PathBuf> {
    let share = binary.with_file_name("share");
    sh.remove_path(&share)?;
    let pages = share.join("man/man1");
    arch.command(sh, binary).args(["completion", "--man"]).arg(&pages).run()?;
    cmd!(sh, "gzip -9 --no-name --recursive {pages}").quiet().run()?;
    for (shell, file) in [
        ("bash", "bash-completion/completions/orrery"),
        ("zsh", "zsh/vendor-completions/_orrery"),
        ("fish", "fish/vendor_completions.d/orrery.fish"),
    ] {
        let script = arch.command(sh, binary).args(["completion", shell]).output()?.stdout;
        sh.write_file(share.join(file), script)?;
    }
    let target = arch.is_foreign.then(|| format!("--target={}", arch.triple()));
    let cargo_deb = cargo_deb(sh)?;
    let written = cmd!(sh, "{cargo_deb} -p orrery {target...} --no-build --dbgsym --output {out}/");
    let written = written.read()?;
    let main = written.lines().find(|path| path.ends_with(".deb") && !path.contains("-dbgsym_"));
    Ok(sh.current_dir().join(main.context("cargo-deb has written no package")?))
}

fn cargo_deb(sh: &Shell) -> anyhow::Result<PathBuf> {
    tools::cargo_tool(sh, "cargo-deb", "3.8.0", &[])
}

fn cargo_home(sh: &Shell) -> anyhow::Result<PathBuf> {
    let default = || env::home_dir().map(|home| home.join(".cargo"));
    option(sh, "CARGO_HOME").map(PathBuf::from).or_else(default).context("HOME is not set")
}

fn test(sh: &Shell) -> anyhow::Result<()> {
    let arch = release(sh)?;
    tools::install(sh, &[("jq", "jq")])?;
    let emulator = arch.emulator().unwrap_or_default();
    let script = cmd!(sh, "deploy/release/test.sh {OUT}").env("ARCH", arch.debian);
    Ok(script.env("EMULATOR", emulator).run()?)
}

/// Builds HEAD again in a new clone, with another `CARGO_HOME` and umask, and compares the files.
fn reproduce(sh: &Shell) -> anyhow::Result<()> {
    release(sh)?;
    let work = TempDir::with_prefix_in("reproduce-", sh.create_dir(cache(""))?)?;
    let (clone, home) = (work.path().join("clone"), work.path().join("cargo-home"));
    umask(Mode::from_bits_truncate(0o077));
    cmd!(sh, "git clone --quiet . {clone}").run()?;
    // The copies save downloading the crates again. Cargo unpacks them at their new paths.
    let (original, registry) = (cargo_home(sh)?, sh.create_dir(home.join("registry"))?);
    cmd!(sh, "cp -r {original}/registry/index {original}/registry/cache {registry}").run()?;
    for config in ["config", "config.toml"].map(|name| original.join(name)) {
        if config.exists() {
            sh.copy_file(config, &home)?;
        }
    }
    cmd!(sh, "{clone}/xtask/run release")
        .env("CARGO_HOME", home)
        .env_remove("CARGO_TARGET_DIR")
        .run()?;
    let comparison = cmd!(sh, "diff {OUT}/SHA256SUMS {clone}/{OUT}/SHA256SUMS").run();
    comparison.with_context(|| format!("the builds differ; the second is in {:?}", work.keep()))?;
    println!("both builds have the same bytes");
    Ok(())
}
