//! The keys that keep an undo from succeeding.

use std::collections::BTreeMap;

use orrery_values::quote;

/// Maximum keys listed in the error. Standard output lists all of them.
const LISTED_MAX: u64 = 20;

#[derive(Default)]
pub(super) struct Problems {
    /// The first keys, by reason.
    listed: BTreeMap<String, Vec<String>>,
    count: u64,
}

impl Problems {
    pub(super) fn add(&mut self, reason: String, key: &[u8]) {
        self.count += 1;
        if self.count <= LISTED_MAX {
            self.listed.entry(reason).or_default().push(quote(key));
        }
    }

    /// Returns each reason with its keys.
    pub(super) fn describe(&self) -> Vec<String> {
        let listed = self.listed.iter().map(|(why, keys)| format!("{why}: {}", keys.join(", ")));
        let more =
            (self.count > LISTED_MAX).then(|| format!("and {} more", self.count - LISTED_MAX));
        listed.chain(more).collect()
    }
}
