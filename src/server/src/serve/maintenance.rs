//! Background maintenance: auto-compaction and defragmentation at startup.

use futures::{FutureExt, future::BoxFuture};

use crate::config::Config;
use orrery_data_dir::DataDir;
use orrery_member::{Node, auto_compaction};
use orrery_requests::Role;

/// Returns the enabled tasks. Each runs until it finishes or is dropped.
pub(super) fn tasks(config: &Config, node: &Node, dir: &DataDir) -> Vec<BoxFuture<'static, ()>> {
    let mut tasks = Vec::new();
    // A witness has nothing to compact.
    if config.labels.role() != Role::Witness {
        // In the store's directory, its file would count as data that has yet to be encrypted.
        let dir = dir.member().to_owned();
        tasks.push(auto_compaction::run(node.clone(), config.auto_compaction, dir).boxed());
    }
    if let megabytes @ 1.. = config.settings.bootstrap_defrag_threshold_megabytes {
        let quota = node.quota.clone();
        let bytes = megabytes.saturating_mul(1 << 20);
        tasks.push(async move { quota.defragment_at_start(bytes).await }.boxed());
    }
    tasks
}
