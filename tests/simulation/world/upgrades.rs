//! Mixed-version clusters: some runs upgrade and downgrade members one at a time under faults.

use orrery_proto::Format;
use rand::{RngExt, seq::IndexedRandom};

use super::{
    super::machine::{Crash, MEMBERS},
    World,
};

/// Newest formats supported by the old and the new binary.
pub(super) const OLDER: Format = Format::FIRST;
const NEWER: Format = Format::MIGRATION;

impl World {
    /// Sets the formats that members choose from when they start.
    pub(crate) fn set_versions(&mut self, choices: &'static [Format]) {
        self.versions = choices;
    }

    /// Enables mixed versions in half of the runs.
    pub(super) fn plan_upgrades(&mut self) {
        if self.rng.random_bool(0.5) {
            self.versions = &[OLDER, NEWER, NEWER];
        }
    }

    /// Picks the binary for the next start. Like an operator, never downgrades below a format that
    /// any member has persisted.
    pub(super) fn choose_version(&mut self, index: usize) {
        let chosen = *self.versions.choose(&mut self.rng).unwrap();
        let stored = self.machines.iter().map(|m| m.stored_format()).max();
        self.machines[index].max_format = stored.unwrap_or_default().max(chosen);
    }

    /// Completes the rolling upgrade.
    pub(super) fn upgrade_all(&mut self) {
        if self.versions.contains(&NEWER) {
            self.versions = &[NEWER];
            for index in 0..MEMBERS {
                if self.machines[index].max_format < NEWER {
                    self.crash(index, Crash::Kill, 50);
                }
            }
        }
    }

    /// Returns whether all members have persisted the newer format.
    pub(super) fn is_upgraded(&self) -> bool {
        self.machines.iter().all(|m| m.stored_format() == NEWER)
    }
}
