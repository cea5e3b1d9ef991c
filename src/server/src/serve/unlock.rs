//! Loads the data keys before anything reads the member's files.
//!
//! A missing or wrong key is not corruption. The member stays alive, reports the cause and tries
//! again, so it is never restarted in a loop and never sets its data aside.

use std::{fs, io, time::Duration};

use anyhow::Context;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{new_secrets, tls, waiting::serve_probes, watchdog::Watchdog};
use crate::config::Config;
use orrery_concurrency::watch;
use orrery_data_dir::{DataDir, locate};
use orrery_key_store::KeyStore;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The interval doubles up to this if there is a KMS, which may charge for each call.
const KMS_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The result of [`unlock`].
pub(super) enum Unlocked {
    /// Holds the keys, if the member needs any.
    Ready(Option<KeyStore>),
    /// A signal arrived first.
    Stopped,
}

/// Rejects an unusable key file, unless data exists that is worth waiting for the right one.
pub(super) fn check_flags(config: &Config) -> anyhow::Result<()> {
    if !KeyStore::is_needed(&locate(&config.data_dir), &Default::default()) {
        config.admin.master_keys.check_key_file()?;
    }
    Ok(())
}

/// Waits until the data keys are available.
///
/// # Errors
/// Fails only if the data directory, the TLS files or the ports are unusable.
pub(super) fn unlock(config: &Config, watchdog: &Watchdog) -> anyhow::Result<Unlocked> {
    if !KeyStore::is_needed(&locate(&config.data_dir), &config.admin.master_keys) {
        return Ok(Unlocked::Ready(None));
    }
    let data_dir = DataDir::open(&config.data_dir, config.token())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let keys = runtime.context("cannot start the runtime")?.block_on(async {
        tokio::select! {
            keys = open(config, &data_dir) => keys.map(Some),
            signal = watchdog.signal() => {
                info!(signal, "received signal while starting");
                Ok(None)
            }
        }
    })?;
    let Some(keys) = keys else { return Ok(Unlocked::Stopped) };
    // A process without encryption may have left plaintext there.
    match fs::remove_dir_all(data_dir.snapshots()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| data_dir.snapshots().display().to_string())
        }
        Ok(()) | Err(_) => Ok(Unlocked::Ready(Some(keys))),
    }
}

/// Retries until the keys are available, and serves the probes meanwhile.
async fn open(config: &Config, data_dir: &DataDir) -> anyhow::Result<KeyStore> {
    let reason = watch::Sender::new(String::new());
    let attempt = async || {
        let masters = new_secrets::master_keys(config, data_dir).await;
        let error = match KeyStore::open(data_dir.member(), &masters).await {
            Ok(keys) => return Some(keys),
            Err(error) => error.to_string(),
        };
        let text = format!("waiting for an encryption key: {error}");
        if *reason.send_replace(text.clone()) != text {
            warn!(reason = error, "waiting for an encryption key");
        }
        None
    };
    if let Some(keys) = attempt().await {
        return Ok(keys);
    }
    let retry = async {
        let mut interval = RETRY_INTERVAL;
        loop {
            sleep(interval).await;
            if config.admin.master_keys.has_kms() {
                interval = (interval * 2).min(KMS_RETRY_INTERVAL_MAX);
            }
            if let Some(keys) = attempt().await {
                info!("the encryption keys are available");
                return keys;
            }
        }
    };
    serve_probes(config, tls(config, data_dir)?.clients, reason.subscribe(), retry).await
}
