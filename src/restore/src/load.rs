//! Loads a planned state into a store.

use orrery_backup::{Restore, RestorePlan};
use orrery_cli::{
    failure::{Failure, failed},
    progress::Progress,
};
use orrery_proto::connect::Stage;
use orrery_storage::{Storage, off_thread};
use orrery_tables::migration;

/// Restores `plan` into `storage`, showing a progress bar if it takes long.
pub async fn load(plan: &RestorePlan, storage: &Storage) -> Result<Restore, Failure> {
    let (mut progress, total) = (Progress::new("restoring"), plan.bytes());
    let result = Restore::run(plan, storage.clone(), &mut |bytes| progress.add(bytes, total)).await;
    drop(progress);
    let result = result.map_err(failed)?;
    for reason in &result.skipped {
        eprintln!("Warning: {reason}; using an earlier checkpoint.");
    }
    let standby = migration::standby(&storage.snapshot()).map_err(failed)?;
    if standby.stage() == Stage::Copying {
        return Err(failed("the cluster was still copying its source then; choose another time"));
    }
    if standby.copy.is_some() {
        let storage = storage.clone();
        off_thread(move || orrery_state_machine::discard_copy(&storage)).await.map_err(failed)?;
    }
    Ok(result)
}
