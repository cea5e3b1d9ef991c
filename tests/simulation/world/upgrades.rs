//! Mixed-version clusters: some runs upgrade and downgrade members one at a time under faults.

use base::types::Format;
use rand::{Rng, seq::IndexedRandom};

use super::{
    super::machine::{Death, MEMBERS},
    World,
};

/// Newest formats supported by the old and the new binary.
pub(super) const OLDER: Format = Format::FIRST;
const NEWER: Format = Format::CONNECTS;

impl World {
    /// Enables mixed versions in half of the runs.
    pub(super) fn plan_upgrades(&mut self) {
        if self.random.random_bool(0.5) {
            self.programs = &[OLDER, NEWER, NEWER];
        }
    }

    /// Picks the binary for the next start. Like an operator, never downgrades below a format that
    /// any member has persisted.
    pub(super) fn choose_program(&mut self, index: usize) {
        let chosen = *self.programs.choose(&mut self.random).unwrap();
        let noted = self.machines.iter().map(|machine| machine.noted()).max();
        self.machines[index].program = noted.unwrap_or_default().max(chosen);
    }

    /// Completes the rolling upgrade.
    pub(super) fn upgrade_all(&mut self) {
        if self.programs.contains(&NEWER) {
            self.programs = &[NEWER];
            for index in 0..MEMBERS {
                if self.machines[index].program < NEWER {
                    self.die(index, Death::Kill, 50);
                }
            }
        }
    }

    /// Returns whether all members have persisted the newer format.
    pub(super) fn is_raised(&self) -> bool {
        self.machines.iter().all(|machine| machine.noted() == NEWER)
    }
}
