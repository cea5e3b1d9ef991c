//! Which program a machine runs: some clusters are upgraded member by member, and taken back, while
//! everything else goes on.

use base::types::Format;
use rand::{Rng, seq::IndexedRandom};

use super::{
    super::machine::{Death, MEMBERS},
    World,
};

/// What the older program knows, and the newer one.
pub(super) const OLDER: Format = Format::FIRST;
const NEWER: Format = Format::CONNECTS;

impl World {
    /// In half of all runs.
    pub(super) fn plan_upgrades(&mut self) {
        if self.random.random_bool(0.5) {
            self.programs = &[OLDER, NEWER, NEWER];
        }
    }

    /// Whoever runs a cluster does not go back behind what a member has noted.
    pub(super) fn choose_program(&mut self, index: usize) {
        let chosen = *self.programs.choose(&mut self.random).unwrap();
        let noted = self.machines.iter().map(|machine| machine.noted()).max();
        self.machines[index].program = noted.unwrap_or_default().max(chosen);
    }

    /// The upgrade comes to its end.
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

    /// Whether all members came to be ready for the newer format.
    pub(super) fn is_raised(&self) -> bool {
        self.machines.iter().all(|machine| machine.noted() == NEWER)
    }
}
