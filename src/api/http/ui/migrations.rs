//! The overview card for source clusters.

use super::html::{card, escape};
use base::proto::connect::{ClusterReport, Stage};

/// Renders the card, or nothing if no source cluster is connected.
pub(super) fn section(sources: &[ClusterReport]) -> String {
    let row = |source: &ClusterReport| {
        let (standby, connectivity) = (source.standby.as_ref(), source.connectivity());
        let stage = match standby.map_or(Stage::Watched, |standby| standby.stage()) {
            Stage::Watched => "monitored",
            Stage::Copying => "copying",
            Stage::Following => "standby",
            Stage::Fenced => "cutting over",
            Stage::Moved => "migrated",
            Stage::FencedBack => "rolling back",
            Stage::Leaving => "disconnecting",
        };
        let prefix = standby.map_or("", |standby| &standby.prefix);
        let detail =
            format!("{} {} {prefix}", connectivity.as_str_name().to_lowercase(), source.version);
        let name = format!("{}<small>{}</small>", escape(&source.name), escape(&detail));
        [name, stage.to_owned(), standby.map(|standby| standby.lag.to_string()).unwrap_or_default()]
    };
    match sources {
        [] => String::new(),
        _ => card(
            ("Migrations", ""),
            ["source", "stage", "revisions behind"],
            sources.iter().map(row),
        ),
    }
}
