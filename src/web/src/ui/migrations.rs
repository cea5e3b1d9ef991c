//! The overview card for source clusters.

use maud::{Markup, html};

use super::html::{card, text};
use orrery_proto::connect::{ClusterReport, Stage};

/// Renders the card, or nothing if no source cluster is connected.
pub(super) fn section(sources: &[ClusterReport]) -> Markup {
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
        let name = html! { (text(&source.name)) small { (text(detail)) } };
        [name, text(stage), standby.map(|standby| text(standby.lag)).unwrap_or_default()]
    };
    match sources {
        [] => html! {},
        _ => card(
            ("Migrations", ""),
            ["source", "stage", "revisions behind"],
            sources.iter().map(row),
        ),
    }
}
