//! State of etcd's feature gates, for export as metrics.

use crate::{
    config::{Config, Gate, Stage},
    http::Feature,
};

/// Returns all of etcd's feature gates, plus `AllAlpha` and `AllBeta`.
pub(super) fn of(config: &Config) -> Vec<Feature> {
    let stage = |stage| match stage {
        Stage::Alpha => "ALPHA",
        Stage::Beta => "BETA",
    };
    let whole = [("AllAlpha", Stage::Alpha), ("AllBeta", Stage::Beta)].map(|(name, of)| Feature {
        name,
        stage: stage(of),
        enabled: false,
    });
    let gates = Gate::ALL.iter().map(|gate| Feature {
        name: gate.name(),
        stage: stage(gate.stage()),
        enabled: config.features.is_on(*gate),
    });
    whole.into_iter().chain(gates).collect()
}
