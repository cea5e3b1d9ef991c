//! Serves `orrery blame`, and changes the audit settings.

use super::Admin;
use orrery_proto::{
    Format,
    audit::{AuditSet, BlameRequest, BlameResponse},
    command::command::Operation,
    mark::now_ms,
};
use orrery_requests::{Error, Freshness};
use orrery_storage::off_thread;
use orrery_tables::membership;

/// Every audited read is compared with all prefixes.
const READ_PREFIXES_MAX: usize = 64;

impl Admin {
    /// Returns a page of the latest changes to a range of keys.
    ///
    /// # Errors
    /// Fails if the member does not reach `freshness` in time, or the revision is not readable.
    pub async fn blame(
        &self,
        req: BlameRequest,
        freshness: Freshness,
    ) -> Result<BlameResponse, Error> {
        let view = self.ctx.reader.view(freshness).await?;
        Ok(off_thread(move || orrery_audit::blame(view.keys(), &req)).await?)
    }

    /// Replaces the audit settings, unless they are in force already.
    ///
    /// # Errors
    /// Fails if a member does not support auditing or does not respond when it is first enabled.
    pub async fn set_audit(&self, mut config: AuditSet) -> Result<AuditSet, Error> {
        config.unix_ms = 0;
        config.read_prefixes.sort();
        config.read_prefixes.dedup();
        if config.read_prefixes.len() > READ_PREFIXES_MAX {
            return Err(Error::Refused(format!(
                "at most {READ_PREFIXES_MAX} prefixes can be audited"
            )));
        }
        let view = self.ctx.reader.view(Freshness::Linearizable).await?;
        let current = membership::table::audit_settings(view.keys().snapshot())?;
        drop(view);
        // Disabling what was never enabled must not activate the format.
        if config != current && (config.enabled || current.enabled) {
            self.ctx.format_upgrader.require(Format::AUDIT).await?;
            let set = AuditSet { unix_ms: now_ms(), ..config.clone() };
            self.ctx.proposer.command(Operation::AuditSet(set)).await?;
            return Ok(config);
        }
        Ok(current)
    }
}
