//! Keeps a standby from serving to anybody what its source serves only with a certificate.
//!
//! The members hold that certificate and use it on behalf of their own clients. They must therefore
//! authenticate those: by certificate, or as users. `connect` checks the leader. Every member also
//! checks itself for each request, because its flags and the users can change at any time.

use super::MigrationRouter;
use orrery_proto::connect::{ClusterReport, Source, Stage};
use orrery_requests::Error;

const REMEDY: &str = "serve clients only over https, with --client-cert-auth and --trusted-ca-file";

impl MigrationRouter {
    /// Returns why this member may serve the data of `source` only while authentication is enabled.
    pub(crate) fn exposure(&self, source: &Source) -> Option<String> {
        (!self.deps().verifies_clients && uses_certificate(source)).then(|| {
            format!(
                "the source is accessed with a client certificate, but this member accepts clients \
                 without one, and authentication is disabled; {REMEDY}"
            )
        })
    }

    /// Checks that this member may serve the data of the migration's source, once it has a copy.
    ///
    /// # Errors
    /// Fails if that would give anonymous clients what the source denies them.
    pub fn check_protected(&self) -> Result<(), Error> {
        let connections = self.deps().connections.borrow();
        // The source's users arrive with the copy.
        if matches!(connections.standby.stage(), Stage::Watched | Stage::Copying) {
            return Ok(());
        }
        let source = connections.get(&connections.standby.name).and_then(|it| it.source.as_ref());
        match source.and_then(|source| self.exposure(source)) {
            Some(reason) if !self.deps().auth.is_enabled()? => Err(Error::Refused(reason)),
            _ => Ok(()),
        }
    }

    /// Removes the names of keys from `report`, if its source needs credentials and this member's
    /// clients do not.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn protect_report(&self, report: &mut ClusterReport) -> Result<(), Error> {
        let connections = self.deps().connections.borrow();
        let source = connections.get(&report.name).and_then(|it| it.source.as_ref());
        // A member that lags behind the leader does not know the source yet.
        let is_open = source.is_some_and(|it| !uses_certificate(it) && it.user.is_empty());
        if is_open || self.deps().verifies_clients || self.deps().auth.is_enabled()? {
            return Ok(());
        }
        if report.standby.is_some() {
            *report = report.without_keys();
        }
        report.kinds.clear();
        report.hottest.clear();
        report.warnings.push(format!(
            "keys are not shown, because the source needs credentials and this member does not; \
             enable authentication, or {REMEDY}"
        ));
        Ok(())
    }
}

fn uses_certificate(source: &Source) -> bool {
    !source.certificate.is_empty() && !source.endpoints.iter().all(|url| url.starts_with("http://"))
}
