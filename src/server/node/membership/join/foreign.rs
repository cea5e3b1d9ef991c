//! Processes that ask to join with the data of another cluster. No membership list has them, so
//! `orrery status` would not notice them otherwise.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use base::sync::watch;

/// Time after its last request for which a process is reported. It asks much more often.
const REPORTED_FOR: Duration = Duration::from_secs(10);

const NAMES_MAX: usize = 16;

/// The time of each process's last request, by name.
#[derive(Default)]
pub(crate) struct ForeignJoiners(watch::Sender<BTreeMap<String, Instant>>);

impl ForeignJoiners {
    /// Records a request of `name`, and whether it came with another cluster's data.
    pub(super) fn record(&self, name: &str, is_foreign: bool) {
        self.0.send_modify(|requests| {
            requests.retain(|other, at| other != name && at.elapsed() < REPORTED_FOR);
            if is_foreign && requests.len() < NAMES_MAX {
                requests.insert(name.to_owned(), Instant::now());
            }
        });
    }

    /// Returns the names of those that have asked recently.
    pub(crate) fn names(&self) -> Vec<String> {
        let requests = self.0.borrow();
        let recent = requests.iter().filter(|(_, at)| at.elapsed() < REPORTED_FOR);
        recent.map(|(name, _)| name.clone()).collect()
    }
}
