//! In-memory cache of the applied auth rules, for the read path.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::View;
use storage::Storage;
use store::auth::{Rules, table::State};

/// Caches the active auth rules, so that reads need not load them from the store. Cheap to clone.
///
/// The cache is invalidated before the stored rules change and refilled afterwards. So if a caller
/// opens a view and then sees authentication disabled here, it was disabled either when the view
/// was opened or since.
#[derive(Clone, Default)]
pub struct AuthCache(Arc<ArcSwapOption<Rules>>);

impl AuthCache {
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
    pub fn current(&self, storage: &Storage) -> Result<Arc<Rules>, storage::Error> {
        match self.0.load_full() {
            Some(rules) => Ok(rules),
            None => Ok(Arc::new(Rules::read(&storage.snapshot())?)),
        }
    }

    /// Returns the rules for `view`, or `None` if no permission check is needed.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn for_view(&self, view: &View) -> Result<Option<Arc<Rules>>, storage::Error> {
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
