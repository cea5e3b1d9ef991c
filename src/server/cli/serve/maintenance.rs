//! Background tasks enabled by flags: auto-compaction and defragmentation at startup.

use futures::{FutureExt, future::BoxFuture};

use crate::{
    config::Config,
    node::{Node, Role, auto_compaction},
};

/// Returns the enabled tasks. Each runs until it finishes or is dropped.
pub(super) fn work(config: &Config, node: &Node) -> Vec<BoxFuture<'static, ()>> {
    let mut work = Vec::new();
    // A witness has nothing to compact.
    let retention = config.auto_compaction.filter(|_| config.labels.role() != Role::Witness);
    work.extend(retention.map(|kept| auto_compaction::run(node.clone(), kept).boxed()));
    if let megabytes @ 1.. = config.settings.bootstrap_defrag_threshold_megabytes {
        let (space, bytes) = (node.space.clone(), megabytes.saturating_mul(1 << 20));
        work.push(async move { space.defragment_at_start(bytes).await }.boxed());
    }
    work
}
