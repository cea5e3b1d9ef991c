//! Builds RocksDB from the sources of the crate `librocksdb-sys`.
//!
//! The crate compiles 342 files one by one, each with the same headers. Here a dozen or two units
//! include them all, which takes a third of the time. Cargo needs the library only to link, so it
//! can compile the rest meanwhile.

use std::{
    cmp::Reverse,
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use anyhow::Context;
use serde_json::Value;
use xshell::{Shell, cmd};

use crate::{
    optimised::rustc_detail,
    task::{create_once, option_or, sha256, words},
};

/// The flags of the crate's own build script, with the features that Cargo.toml chooses.
const FLAGS: &str = "-std=c++20 -O2 -g0 -fPIC -ffunction-sections -fdata-sections -w \
    -include cstdint -DNDEBUG -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX \
    -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT \
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT";

/// The source bytes in one unit. The stored profile names local functions after their unit, so it
/// must be recorded again if this changes.
const UNIT_BYTES_MAX: u64 = 600_000;

/// Each compiler needs over a gigabyte of memory.
const JOBS_MAX: usize = 8;

const CRC32C: &str = include_str!("../../../deploy/rocksdb/crc32c.cc");

/// A C++ compiler, and its flags beyond [`FLAGS`].
#[derive(Clone, Debug)]
pub(crate) struct Compiler {
    pub(crate) program: String,
    pub(crate) flags: Vec<String>,
}

impl Compiler {
    /// Returns the compiler that `CXX` and `CXXFLAGS` select.
    pub(crate) fn of_system(sh: &Shell) -> Compiler {
        Compiler { program: option_or(sh, "CXX", "c++"), flags: words(sh, "CXXFLAGS") }
    }
}

/// One build of the library.
pub(crate) struct SourceBuild {
    /// Where the library is once it is built. The name depends on all inputs.
    pub(crate) dir: PathBuf,
    compiler: Compiler,
    is_clang: bool,
    sources: PathBuf,
    lz4: PathBuf,
}

impl SourceBuild {
    /// Plans a build into a directory below `parent`.
    pub(crate) fn new(sh: &Shell, compiler: Compiler, parent: &Path) -> anyhow::Result<Self> {
        let sources = crate_dir(sh, "librocksdb-sys")?;
        let version = sh.cmd(&compiler.program).arg("--version").read()?;
        let inputs = format!("{compiler:?} {version} {FLAGS} {UNIT_BYTES_MAX} {CRC32C}");
        let name = sources.file_name().unwrap_or_default().display();
        Ok(SourceBuild {
            dir: parent.join(format!("{name}-{}", &sha256(sh, inputs)?[..12])),
            compiler,
            is_clang: version.contains("clang"),
            lz4: crate_dir(sh, "lz4-sys")?.join("liblz4/lib"),
            sources,
        })
    }

    /// Builds the library, unless it exists.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        create_once(&self.dir, |work| {
            eprintln!("building RocksDB (some minutes; kept in {})", self.dir.display());
            let sh = Shell::new()?;
            self.write_units(&sh, work)?;
            let units = sh.read_dir(work)?;
            self.compile_all(units.clone())?;
            let objects = Vec::from_iter(units.iter().map(|unit| unit.with_extension("o")));
            cmd!(sh, "ar crs {work}/librocksdb.a").args(&objects).quiet().run()?;
            Ok(units.iter().chain(&objects).try_for_each(fs::remove_file)?)
        })
    }

    fn write_units(&self, sh: &Shell, work: &Path) -> anyhow::Result<()> {
        let mut options = String::new();
        let mut units = vec![String::new()];
        let mut bytes = 0;
        for file in sh.read_file(self.sources.join("rocksdb_lib_sources.txt"))?.lines() {
            let include = format!("#include \"{file}\"\n");
            if file.starts_with("options/") {
                options += &include;
            } else if !["util/build_version.cc", "util/crc32c.cc"].contains(&file) {
                let size = fs::metadata(self.sources.join("rocksdb").join(file))?.len();
                if bytes + size > UNIT_BYTES_MAX {
                    units.push(String::new());
                    bytes = 0;
                }
                bytes += size;
                *units.last_mut().expect("there is a unit") += &include;
            }
        }
        for (number, unit) in (1..).zip(units) {
            sh.write_file(work.join(format!("{number}.cc")), unit)?;
        }
        sh.write_file(work.join("options.cc"), options)?;
        sh.write_file(work.join("crc32c.cc"), CRC32C)?;
        Ok(sh.copy_file(self.sources.join("build_version.cc"), work)?)
    }

    fn compile_all(&self, mut units: Vec<PathBuf>) -> anyhow::Result<()> {
        // The largest come first, so that the cores are done together.
        units.sort_by_cached_key(|unit| Reverse(fs::metadata(unit).map_or(0, |it| it.len())));
        let queue = Mutex::new(units.into_iter());
        let next = || queue.lock().expect("taking a unit does not panic").next();
        let job = || std::iter::from_fn(next).try_for_each(|unit| self.compile(&unit));
        let jobs = thread::available_parallelism()?.get().min(JOBS_MAX);
        thread::scope(|scope| {
            let jobs = Vec::from_iter((0..jobs).map(|_| scope.spawn(job)));
            jobs.into_iter().try_for_each(|job| job.join().expect("compiling does not panic"))
        })
    }

    fn compile(&self, unit: &Path) -> anyhow::Result<()> {
        let sh = Shell::new()?;
        let SourceBuild { compiler: Compiler { program, flags }, sources, lz4, .. } = self;
        // The maps of options are so large that this analysis takes most of GCC's time.
        let quicker = (unit.ends_with("options.cc") && !self.is_clang).then_some("-fno-tree-pta");
        let object = unit.with_extension("o");
        cmd!(sh, "{program} -I{sources}/rocksdb/include -I{sources}/rocksdb -I{sources} -I{lz4}")
            .args(FLAGS.split_whitespace().chain(quicker))
            .args(flags)
            .args([Path::new("-c"), unit, Path::new("-o"), &object])
            .quiet()
            .run()?;
        Ok(())
    }
}

/// Returns the directory of a dependency's sources, which cargo downloads if necessary.
pub(crate) fn crate_dir(sh: &Shell, name: &str) -> anyhow::Result<PathBuf> {
    let host = rustc_detail(sh, "host")?;
    let metadata = cmd!(sh, "cargo metadata --format-version 1 --locked --filter-platform {host}");
    let metadata: Value = serde_json::from_str(&metadata.read()?)?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let mut manifests = packages.filter(|package| package["name"] == name);
    let manifest = manifests.next().and_then(|package| package["manifest_path"].as_str());
    let dir = manifest.and_then(|manifest| Path::new(manifest).parent());
    Ok(dir.with_context(|| format!("{name} is not a dependency"))?.to_owned())
}
