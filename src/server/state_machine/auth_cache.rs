//! The rules of authentication as this member has applied them, for readers.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::View;
use crate::{
    auth::{Rules, table::State},
    storage::{self, Storage},
};

/// The rules in force, kept in memory so that a read need not look them up. Clones share them.
///
/// They are withdrawn before the state changes and provided again once it has changed. So if a
/// caller takes a view and then finds rules without authentication, no user was required when that
/// view was taken, or none is by now.
#[derive(Clone, Default)]
pub struct InForce(Arc<ArcSwapOption<Rules>>);

impl InForce {
    /// To be called before the stored rules change.
    pub(crate) fn withdraw(&self) {
        self.0.store(None);
    }

    /// To be called once they have changed.
    pub(crate) fn settle(&self, rules: Arc<Rules>) {
        self.0.store(Some(rules));
    }

    /// The newest rules.
    ///
    /// # Errors
    /// This member's store can't be read.
    pub fn now(&self, storage: &Storage) -> Result<Arc<Rules>, storage::Error> {
        match self.0.load_full() {
            Some(rules) => Ok(rules),
            None => Ok(Arc::new(Rules::read(&storage.snapshot())?)),
        }
    }

    /// The rules of a view; `None` if every caller may read all of it.
    ///
    /// # Errors
    /// This member's store can't be read.
    pub fn of(&self, view: &View) -> Result<Option<Arc<Rules>>, storage::Error> {
        let newest = self.0.load();
        if newest.as_ref().is_some_and(|rules| !rules.state().enabled) {
            return Ok(None);
        }
        let rows = view.keys().snapshot();
        let state = State::read(rows)?;
        match newest.as_ref().filter(|rules| rules.state() == state) {
            Some(rules) => Ok(Some(Arc::clone(rules))),
            None => Ok(Some(Arc::new(Rules::read(rows)?))),
        }
    }
}
