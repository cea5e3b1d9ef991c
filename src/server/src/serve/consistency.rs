//! Default read consistency, from the flags.

use crate::config::Config;
use orrery_api::grpc;
use orrery_member::Node;

/// Returns the configured defaults and prepares the member to serve reads at those levels.
pub(super) fn defaults(config: &Config, node: &Node) -> grpc::ReadDefaults {
    let flags = &config.consistency;
    for (_, default) in &flags.listeners {
        node.reader.prepare_for(*default);
    }
    grpc::ReadDefaults {
        member: flags.member,
        by_listener: !flags.listeners.is_empty(),
        identities: flags.identities.clone(),
    }
}
