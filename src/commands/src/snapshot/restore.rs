//! `snapshot restore`: creates a data directory from a snapshot file or an etcd data directory.

use std::{
    fs::File,
    io::{BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use clap::Args;
use sha2::{Digest, Sha256};

use super::diagnose;
use crate::new_member::NewMember;
use orrery_cli::{
    failure::{Exit, Failure, failed},
    io_message,
    progress::Progress,
};
use orrery_data_dir::RestoreDir;
use orrery_etcd_format::{Bump, ClusterSpec, EtcdDataDir, RestoreResult, Source};
use orrery_storage::Storage;

/// Length of the SHA-256 digest that ends a saved snapshot.
const DIGEST_BYTES: u64 = 32;

/// The size of a database file without a digest is a multiple of this.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Snapshot file or etcd data directory to restore from. It is not modified.
    #[arg(value_name = "FILE")]
    files: Vec<String>,

    #[command(flatten)]
    member: NewMember,

    /// Accepted for etcdutl compatibility; the Raft log stays in the data directory.
    #[arg(long, value_name = "DIR", default_value = "")]
    wal_dir: String,

    /// WAL directory of the source, when restoring from the data directory of an etcd that ran with
    /// --wal-dir.
    #[arg(long, value_name = "DIR")]
    source_wal_dir: Option<PathBuf>,

    /// Skip the snapshot integrity check. Required for a db file copied from a data directory.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    skip_hash_check: bool,

    /// Accepted for etcdutl compatibility and ignored: Orrery uses no memory map.
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    initial_memory_map_size: u64,

    /// Increase the latest revision by this amount, so that clients never see a revision reused.
    /// Requires --mark-compacted.
    #[arg(long, value_name = "N", default_value_t = 0)]
    bump_revision: u64,

    /// Mark all revisions up to the latest as compacted, so that watchers relist. Required with
    /// --bump-revision, and not allowed without it.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    mark_compacted: bool,
}

/// Runs the restore. Arguments are validated before anything is written, and a later failure leaves
/// no files behind.
pub(super) fn run(args: Arguments) -> Result<String, Failure> {
    let [file] = args.files.as_slice() else {
        let message = "snapshot restore requires exactly one argument";
        return Err(Failure::new(Exit::BadArguments, message));
    };
    if (args.bump_revision > 0) != args.mark_compacted {
        let message = "--mark-compacted required if --revision-bump > 0";
        return Err(Failure::new(Exit::BadArguments, message));
    }
    let (identity, spec) = args.member.cluster()?;
    let data_dir = args.member.data_dir();
    let wal_dir = Path::new(&args.wal_dir);
    if wal_dir.exists() && !RestoreDir::is_new_volume(wal_dir) {
        return Err(failed(format!("wal-dir {:?} exists", args.wal_dir)));
    }
    let etcd = find_etcd_dir(file, args.source_wal_dir.clone());
    match &etcd {
        Some(etcd) => diagnose::check_wal(etcd)?,
        None => diagnose::check_file(file)?,
    }
    let token = args.member.initial_cluster_token.as_str();
    let restoring = RestoreDir::begin(&data_dir, token, identity).map_err(failed)?;
    log_info("restoring snapshot", file, &data_dir);
    let source = match &etcd {
        Some(etcd) => Source::DataDir(etcd),
        None => {
            verify(file, args.skip_hash_check)?;
            Source::File(Path::new(file))
        }
    };
    let bump = args.mark_compacted.then_some(Bump(args.bump_revision));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let storage = runtime.map_err(failed)?.block_on(args.member.create_store(&restoring))?;
    let outcome = restore_into(source, storage, bump, &spec).map_err(failed)?;
    restoring.finish().map_err(failed)?;
    outcome
        .warnings()
        .for_each(|warning| eprintln!("{}\twarn\t{warning}", orrery_telemetry::now()));
    log_info("restored snapshot", file, &data_dir);
    Ok(String::new())
}

fn find_etcd_dir(path: &str, wal: Option<PathBuf>) -> Option<EtcdDataDir> {
    let etcd = orrery_etcd_format::find(Path::new(path))?;
    Some(EtcdDataDir { wal: wal.unwrap_or(etcd.wal), ..etcd })
}

fn restore_into(
    source: Source<'_>,
    storage: Storage,
    bump: Option<Bump>,
    spec: &ClusterSpec,
) -> Result<RestoreResult, orrery_etcd_format::Error> {
    let mut progress = Progress::new("restoring");
    orrery_etcd_format::restore(source, &storage, bump, spec, &mut |done, total| {
        progress.set(done, total)
    })
}

/// Verifies the file against its trailing digest.
fn verify(path: &str, skip: bool) -> Result<(), Failure> {
    let read_error = |error: std::io::Error| failed(format!("open {path}: {}", io_message(&error)));
    let mut file = File::open(path).map_err(read_error)?;
    let bytes = file.metadata().map_err(read_error)?.len();
    let has_digest = bytes % SECTOR_BYTES == DIGEST_BYTES;
    if skip {
        return Ok(());
    }
    if !has_digest {
        return Err(failed("snapshot missing hash but --skip-hash-check=false"));
    }
    let length = bytes - DIGEST_BYTES;
    file.seek(SeekFrom::Start(length)).map_err(read_error)?;
    let mut expected = [0; DIGEST_BYTES as usize];
    file.read_exact(&mut expected).map_err(read_error)?;
    file.seek(SeekFrom::Start(0)).map_err(read_error)?;
    let mut progress = Progress::new("verifying");
    let (mut digest, mut done) = (Sha256::new(), 0);
    let mut file = BufReader::new(file.take(length));
    let mut buf = vec![0; 1 << 20];
    loop {
        let read = file.read(&mut buf).map_err(read_error)?;
        if read == 0 {
            break;
        }
        digest.update(&buf[..read]);
        done += read as u64;
        progress.set(done, length);
    }
    let actual: [u8; DIGEST_BYTES as usize] = digest.finalize().into();
    if actual == expected {
        return Ok(());
    }
    let numbers = |bytes: &[u8]| bytes.iter().map(u8::to_string).collect::<Vec<_>>().join(" ");
    Err(failed(format!("expected sha256 [{}], got [{}]", numbers(&expected), numbers(&actual))))
}

/// Logs a line in etcdutl's format, which operators and scripts search for.
fn log_info(message: &str, path: &str, data_dir: &Path) {
    let fields = serde_json::json!({ "path": path, "data-dir": data_dir.to_string_lossy() });
    eprintln!("{}\tinfo\t{message}\t{fields}", orrery_telemetry::now());
}
