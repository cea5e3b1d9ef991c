//! The replicated rate limit and prefix quota configuration. Each member rate-limits its own
//! clients. The apply path enforces the prefix quotas and measures each command's work to compute
//! its cost.

use std::sync::Arc;

use prost::Message;

use super::{
    ApplyError, Rejection, Reply,
    apply::Effects,
    command::{ApplyScope, CommandInfo, Replicated, State},
    prefix_quota,
};
use orrery_proto::{
    Format,
    throughput::{Budgets, BudgetsSet, LimitUsage},
};
use orrery_storage::{
    Batch, Error, Rows,
    metering::{Meter, Segments},
    tables::{MetaKey, Table},
};
use orrery_tables::{migration::prefix::bounds, mvcc::Head};

/// The active configuration and the apply-time state derived from it.
#[derive(Clone)]
pub(super) struct Accounting {
    pub(super) config: Arc<BudgetsSet>,
    pub(super) usage: LimitUsage,
    /// `None` while rate limiting is off.
    segments: Option<Arc<Segments>>,
}

impl Accounting {
    fn new(config: BudgetsSet, usage: LimitUsage) -> Accounting {
        let segments = config.budgets.as_ref().filter(|budgets| budgets.is_enabled()).map(segments);
        Accounting { config: Arc::new(config), usage, segments }
    }

    /// Loads the state. Scans the prefixes with quotas unless their stored usage is current.
    pub(super) fn read(rows: &dyn Rows, head: Head) -> Result<Accounting, Error> {
        let config = read(rows)?;
        let usage = match prefix_quota::load(rows, head.revision, &config)? {
            Some(usage) => usage,
            None => prefix_quota::count(rows, head.revision, config.limits(), Default::default())?,
        };
        Ok(Accounting::new(config, usage))
    }

    /// Returns a meter for one command, if rate limiting is on.
    pub(super) fn meter(&self) -> Option<Meter> {
        self.segments.clone().map(Meter::new)
    }

    /// Updates prefix usage with the effects of a command.
    pub(super) fn track(
        &mut self,
        rows: &dyn Rows,
        head: Head,
        effects: &Effects,
    ) -> Result<(), Error> {
        let limits = self.config.limits();
        if matches!(effects.reply, Reply::Copied) {
            self.usage = prefix_quota::count(rows, head.revision, limits, Default::default())?;
        } else if !limits.is_empty() {
            prefix_quota::track_revision(rows, limits, &mut self.usage.prefixes, &effects.events)?;
        }
        Ok(())
    }

    /// Persists the usage in the same batch as the changes that produced it.
    pub(super) fn store(&mut self, batch: &mut Batch<'_>, head: Head) {
        if !self.config.limits().is_empty() {
            self.usage.revision = head.revision.get();
            self.usage.version = self.config.version;
            prefix_quota::store(batch, &self.usage);
        }
    }
}

/// Splits the key space at the bounds of every tenant prefix.
pub fn segments(budgets: &Budgets) -> Arc<Segments> {
    let prefixes = budgets.containers.iter().flat_map(|tenant| &tenant.prefixes);
    Arc::new(Segments::new(prefixes.flat_map(|prefix| <[_; 2]>::from(bounds(prefix)))))
}

/// Reads the active configuration, which is empty with version 0 if never set.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn read(rows: &dyn Rows) -> Result<BudgetsSet, Error> {
    let row = rows.get(Table::Meta, &MetaKey::Budgets.key())?.unwrap_or_default();
    BudgetsSet::decode(row).map_err(|_| Table::Meta.corrupt("rate limits"))
}

impl Replicated for Box<BudgetsSet> {
    const INFO: CommandInfo = CommandInfo {
        scope: ApplyScope::Keys,
        format: Format::RATE_LIMITS,
        ..CommandInfo::cluster(None)
    };

    fn format(&self) -> Format {
        if self.counted.is_some() { Format::QUOTAS } else { Format::RATE_LIMITS }
    }

    fn apply(self, state: State<'_, '_>) -> Result<Effects, ApplyError> {
        let State { batch, head, accounting, index, .. } = state;
        if accounting.config.version != self.version {
            return Err(Rejection::RateLimitsChanged.into());
        }
        let caught_up = match self.counted.clone() {
            Some(usage) => prefix_quota::catch_up(batch, *head, self.limits(), usage)?,
            None => None,
        };
        let cached = (accounting.config.limits(), &accounting.usage.prefixes[..]);
        let usage = match caught_up {
            Some(usage) => usage,
            None => prefix_quota::count(batch, head.revision, self.limits(), cached)?,
        };
        let config = BudgetsSet { version: index, ..*self };
        batch.put(Table::Meta, &MetaKey::Budgets.key(), config.encode_to_vec());
        batch.delete(Table::Meta, &MetaKey::LimitUsage.key());
        *accounting = Accounting::new(config, usage);
        Ok(Effects { reply: Reply::BudgetsSet, ..Effects::done() })
    }
}
