//! State of etcd's feature gates, for export as metrics.

use crate::config::{Config, Gate, Stage};
use orrery_web::Feature;

/// Returns all of etcd's feature gates, plus `AllAlpha` and `AllBeta`.
pub(super) fn from_config(config: &Config) -> Vec<Feature> {
    let stage = |stage| match stage {
        Stage::Alpha => "ALPHA",
        Stage::Beta => "BETA",
    };
    let groups = [("AllAlpha", Stage::Alpha), ("AllBeta", Stage::Beta)]
        .map(|(name, level)| Feature { name, stage: stage(level), enabled: false });
    let gates = Gate::ALL.iter().map(|gate| Feature {
        name: gate.name(),
        stage: stage(gate.stage()),
        enabled: config.features.is_on(*gate),
    });
    groups.into_iter().chain(gates).collect()
}
