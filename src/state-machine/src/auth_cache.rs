//! In-memory cache of the applied auth rules, for the read path.

use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;

use super::View;
use orrery_storage::Storage;
use orrery_tables::auth::{Rules, table::State};

/// Caches the active auth rules, so that reads need not load them from the store. Cheap to clone.
///
/// The cache is invalidated before the stored rules change and refilled afterwards. So if a caller
/// opens a view and then sees authentication disabled here, it was disabled either when the view
/// was opened or since.
#[derive(Clone, Default)]
pub struct AuthCache(Arc<ArcSwapOption<Rules>>);

/// Identifies cached rules without keeping them in memory. The default matches none.
#[derive(Clone, Default)]
pub struct RulesVersion(Weak<Rules>);

impl AuthCache {
    /// Returns whether the stored rules may have changed since `seen`, and updates it. Rules that
    /// are read afterwards are at least as new as `seen`. While they change, always returns true.
    pub fn has_changed(&self, seen: &mut RulesVersion) -> bool {
        let cached = self.0.load();
        if cached.as_ref().is_some_and(|rules| Arc::as_ptr(rules) == seen.0.as_ptr()) {
            return false;
        }
        seen.0 = cached.as_ref().map(Arc::downgrade).unwrap_or_default();
        true
    }

    /// Must be called before the stored rules change.
    pub fn invalidate(&self) {
        self.0.store(None);
    }

    /// Must be called after the stored rules have changed.
    pub(crate) fn set(&self, rules: Arc<Rules>) {
        self.0.store(Some(rules));
    }

    /// Returns the latest rules.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn current(&self, storage: &Storage) -> Result<Arc<Rules>, orrery_storage::Error> {
        match self.0.load_full() {
            Some(rules) => Ok(rules),
            None => Ok(Arc::new(Rules::read(&storage.snapshot())?)),
        }
    }

    /// Returns the rules for `view`, or `None` if no permission check is needed.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn for_view(&self, view: &View) -> Result<Option<Arc<Rules>>, orrery_storage::Error> {
        let cached = self.0.load();
        if cached.as_ref().is_some_and(|rules| !rules.state().enabled) {
            return Ok(None);
        }
        let rows = view.keys().snapshot();
        let state = State::read(rows)?;
        match cached.as_ref().filter(|rules| rules.state() == state) {
            Some(rules) => Ok(Some(Arc::clone(rules))),
            None => Ok(Some(Arc::new(Rules::read(rows)?))),
        }
    }
}
