//! Brings a running member's files in line with its data keys, and the data keys with its master
//! key. The same steps encrypt, decrypt and rotate, and they resume after a restart. They involve
//! neither Raft nor other members.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::time::sleep;
use tracing::{info, warn};

use orrery_concurrency::watch;
use orrery_data_dir::{ADOPTED_LOG_DIR, ETCD_FILES_DIR};
use orrery_encryption::{KeyId, KeyUsage};
use orrery_key_store::{KeyCheck, KeyStore, MasterKey, Source};
use orrery_proto::encryption::{DataKeyStatus, EncryptionStatus};
use orrery_raft_log::LogReader;
use orrery_requests::{Error, Quota, uncancelled};
use orrery_storage::{Storage, off_thread};
use orrery_telemetry::METRICS;

/// Pause between two rewritten files, which leaves the disk to writes.
const STEP_PAUSE: Duration = Duration::from_millis(20);

/// Pause after an error, and while readers keep replaced files open.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Intervals between checks of the master key. A KMS may charge for each.
const KEY_FILE_INTERVAL: Duration = Duration::from_secs(1);
const KMS_INTERVAL: Duration = Duration::from_secs(10);

/// The encryption tasks of a member that has data keys. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Encryption(Arc<Inner>);

/// Dependencies of [`Encryption`].
pub(crate) struct EncryptionDeps {
    pub(crate) keys: KeyStore,
    /// The directory that holds the data that was set aside.
    pub(crate) data_dir: PathBuf,
    pub(crate) storage: Storage,
    pub(crate) log: LogReader,
    pub(crate) quota: Quota,
}

struct Inner {
    deps: EncryptionDeps,
    progress: watch::Sender<Progress>,
}

#[derive(Clone, Default)]
struct Progress {
    /// As of the last scan.
    usage: KeyUsage,
    earlier: EarlierData,
    master_key_error: String,
    /// The default if the last check has failed.
    check: KeyCheck,
    /// When that check began.
    checked_at: Option<tokio::time::Instant>,
    /// The oldest data key when the master keys were checked. Their error may end with that key.
    checked_key: Option<KeyId>,
    rewrite_error: String,
}

/// Data that the member keeps, but neither uses nor rewrites.
#[derive(Clone, Default)]
struct EarlierData {
    /// Directories and files without encryption.
    plaintext: Vec<String>,
    encrypted: Vec<String>,
    /// About those that the current master key does not open.
    key_errors: Vec<String>,
}

/// The result of a step of rewriting.
enum Step {
    Rewrote,
    /// Only files that are about to be deleted are left.
    Waiting,
    Done,
}

impl Encryption {
    pub(crate) fn new(deps: EncryptionDeps) -> Encryption {
        Encryption(Arc::new(Inner { deps, progress: watch::Sender::new(Progress::default()) }))
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        tokio::join!(self.rewrite_files(), self.watch_master_key());
    }

    /// Creates a data key, and returns its ID. Files are rewritten in the background.
    ///
    /// # Errors
    /// Fails if encryption is off, or the key cannot be wrapped or stored.
    pub(crate) async fn rotate(&self) -> Result<KeyId, Error> {
        let keys = self.0.deps.keys.clone();
        uncancelled(async move { keys.rotate().await.map_err(|e| Error::Refused(e.to_string())) })
            .await
    }

    /// Returns the status, or `None` once all files have been decrypted.
    pub(crate) fn status(&self) -> Option<EncryptionStatus> {
        let EncryptionDeps { keys, storage, log, .. } = &self.0.deps;
        let list = keys.list().borrow();
        let progress = self.0.progress.borrow();
        let scanned = |id| progress.usage.get(&id).copied().unwrap_or(0);
        let key = |key: &orrery_key_store::StoredKey| DataKeyStatus {
            id: key.id.to_string(),
            is_active: list.active == Some(key.id),
            created_unix_ms: key.created_unix_ms,
            master_key: key.wrapped.master.to_string(),
            bytes: if list.is_changing() {
                scanned(Some(key.id))
            } else {
                storage.file_bytes() + log.bytes()
            },
        };
        let is_checked = |key: &orrery_key_store::StoredKey| {
            progress.check.sufficient.contains(&key.wrapped.master.to_string())
        };
        (!list.keys.is_empty()).then(|| EncryptionStatus {
            is_enabled: list.active.is_some(),
            is_rewriting: list.is_changing(),
            keys: list.keys.iter().map(key).collect(),
            plaintext_bytes: scanned(None),
            plaintext_dirs: progress.earlier.plaintext.clone(),
            former_dirs: progress.earlier.encrypted.clone(),
            former_key_errors: progress.earlier.key_errors.clone(),
            master_key_error: if progress.checked_key == list.oldest() {
                progress.master_key_error.clone()
            } else {
                String::new()
            },
            rewrite_error: progress.rewrite_error.clone(),
            // A rotation since the check may have used another master key.
            sufficient_keys: if list.keys.iter().all(is_checked) {
                progress.check.sufficient.clone()
            } else {
                Vec::new()
            },
            check_age_ms: Some(
                progress.checked_at.map_or(u64::MAX, |at| at.elapsed().as_millis() as u64),
            ),
            weak_master_key: progress.check.weakness.clone(),
        })
    }

    async fn rewrite_files(&self) {
        let mut list = self.0.deps.keys.list();
        loop {
            list.mark_unchanged();
            let step = self.step().await;
            self.report(
                |p| &mut p.rewrite_error,
                step.as_ref().err(),
                "cannot rewrite files with the active data key",
            );
            match step {
                Ok(Step::Rewrote) => sleep(STEP_PAUSE).await,
                Ok(Step::Waiting) | Err(_) => sleep(RETRY_PAUSE).await,
                // The sender outlives this task.
                Ok(Step::Done) => drop(list.changed().await),
            }
        }
    }

    async fn step(&self) -> anyhow::Result<Step> {
        let keys = &self.0.deps.keys;
        let this = self.clone();
        // Before the scan, which would miss a file that is created with one of them later.
        let active = keys.keyring().active();
        let mut unused = keys.keyring().idle();
        let usage = off_thread(move || this.scan()).await?;
        unused.retain(|id| !usage.contains_key(&Some(*id)));
        let is_uniform = usage.keys().all(|id| *id == active);
        self.0.progress.send_modify(|progress| progress.usage = usage);
        if !is_uniform {
            return self.rewrite_next().await;
        }
        let list = keys.list().borrow();
        if !list.is_changing() {
            return Ok(Step::Done);
        }
        if list.keys.len() > unused.len() + usize::from(active.is_some()) {
            return Ok(Step::Waiting);
        }
        if let Some(data_key) = active {
            keys.mark_encrypted().await?;
            keys.remove(&unused).await?;
            info!(%data_key, "all files are encrypted with the active data key");
        } else {
            let storage = self.0.deps.storage.clone();
            off_thread(move || storage.mark_decrypted()).await?;
            keys.remove(&unused).await?;
            info!("all files are decrypted; the encryption flags can be removed");
        }
        Ok(Step::Done)
    }

    fn scan(&self) -> anyhow::Result<KeyUsage> {
        let mut usage =
            orrery_storage::key_usage(&orrery_data_dir::state_dir(self.0.deps.keys.dir()))?;
        for (id, bytes) in self.0.deps.log.key_usage()? {
            *usage.entry(id).or_default() += bytes;
        }
        Ok(usage)
    }

    async fn rewrite_next(&self) -> anyhow::Result<Step> {
        let EncryptionDeps { storage, log, quota, .. } = &self.0.deps;
        anyhow::ensure!(!quota.is_disk_nearly_full(), "the disk is nearly full");
        let storage = storage.clone();
        let log = log.clone();
        if let Some(installed) = off_thread(move || log.rekey_step()).await? {
            installed.await?;
            return Ok(Step::Rewrote);
        }
        let has_rewritten = off_thread(move || storage.rekey_step()).await?;
        Ok(if has_rewritten { Step::Rewrote } else { Step::Waiting })
    }

    async fn watch_master_key(&self) {
        let keys = &self.0.deps.keys;
        let interval = match keys.masters().wrap_with {
            Some(Source::KeyFile) => KEY_FILE_INTERVAL,
            Some(Source::Kms) => KMS_INTERVAL,
            None if keys.masters().has_kms() => KMS_INTERVAL,
            None => KEY_FILE_INTERVAL,
        };
        loop {
            let oldest = keys.list().borrow().oldest();
            let start = tokio::time::Instant::now();
            let check = keys.check().await;
            let error = check.as_ref().err();
            METRICS.admin.master_key_unavailable.set(error.is_some().into());
            self.report(
                |p| &mut p.master_key_error,
                error,
                "the master key is unavailable; this member serves on, but could not restart",
            );
            let check = check.unwrap_or_default();
            let earlier = self.check_earlier_data(check.current.as_ref()).await;
            self.report(|p| &mut p.check.weakness, Some(&check.weakness), "the master key is weak");
            self.0.progress.send_modify(|p| {
                p.checked_at = Some(start);
                (p.earlier, p.checked_key, p.check) = (earlier, oldest, check)
            });
            sleep(interval).await;
        }
    }

    /// Wraps the keys of data that was set aside with `current`, and lists all earlier data.
    async fn check_earlier_data(&self, current: Option<&MasterKey>) -> EarlierData {
        let EncryptionDeps { keys, data_dir, .. } = &self.0.deps;
        let top = data_dir.clone();
        let own = keys.dir().to_owned();
        let (dirs, wal) = off_thread(move || (earlier_dirs(&top), etcd_wal_files(&own))).await;
        let mut earlier = EarlierData::default();
        for dir in dirs {
            let data = keys.check_former(&dir, current).await;
            let dir = dir.display().to_string();
            earlier.plaintext.extend(data.has_plaintext.then(|| dir.clone()));
            let error = data.error.map(|error| format!("{dir} keeps an old master key ({error})"));
            earlier.key_errors.extend(error);
            earlier.encrypted.extend(data.has_keys.then_some(dir));
        }
        earlier.plaintext.extend(wal.map(|files| files.display().to_string()));
        earlier
    }

    /// Keeps an error for the status, or clears it, and logs it if it is new.
    fn report(
        &self,
        field: fn(&mut Progress) -> &mut String,
        error: Option<impl ToString>,
        message: &str,
    ) {
        let error = error.map(|error| error.to_string()).unwrap_or_default();
        self.0.progress.send_modify(|progress| {
            if std::mem::replace(field(progress), error.clone()) != error && !error.is_empty() {
                warn!(error, "{message}");
            }
        });
    }
}

/// Returns the directories with the data of former members and of an adopted etcd.
fn earlier_dirs(data_dir: &Path) -> Vec<PathBuf> {
    let dirs =
        orrery_data_dir::former_data(data_dir).into_iter().chain([data_dir.join(ETCD_FILES_DIR)]);
    dirs.filter(|dir| dir.exists()).collect()
}

/// Returns a pattern for the WAL that an adopted etcd has left in `--wal-dir`. The directory itself
/// must not be deleted, because the member's log is in it.
fn etcd_wal_files(member: &Path) -> Option<PathBuf> {
    let log = fs::canonicalize(orrery_data_dir::log_dir(member)).ok()?;
    let dir = log.parent().filter(|_| log.ends_with(ADOPTED_LOG_DIR))?;
    let is_wal = |entry: fs::DirEntry| entry.file_name().to_string_lossy().contains(".wal");
    fs::read_dir(dir).ok()?.flatten().any(is_wal).then(|| dir.join("*.wal*"))
}
