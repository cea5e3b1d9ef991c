//! Counts denials, and passes them and other events of admission to the audit log.

use super::Admission;
use orrery_proto::audit::Origin;
use orrery_requests::{AuditEvent, AuditedWatch, Caller, Error, Freshness, PresentedCredentials};
use orrery_state_machine::Rejection;
use orrery_tables::auth;
use orrery_telemetry::METRICS;
use orrery_types::{KeyRange, Revision};

impl Admission {
    /// Verifies a password, and returns a new token with the current revision.
    ///
    /// # Errors
    /// Fails if auth is disabled, the user does not exist or the password is wrong.
    pub async fn log_in(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        password: &str,
    ) -> Result<(String, Revision), Error> {
        let result = self.auth.authenticate(name, password).await;
        self.record_login(creds, name, result.as_ref().err()).await;
        result
    }

    /// Logs a read that has been authorized, if its keys are audited.
    pub async fn note_read(&self, creds: &PresentedCredentials, range: KeyRange) {
        if self.auditor.takes_events() && self.auditor.covers(&range) {
            self.log_read(creds, &Box::pin(self.identify(creds)).await, range);
        }
    }

    /// Like [`Admission::note_read`], for a watch that lasts until the result is dropped. Returns
    /// `None` if this member has no audit log.
    pub async fn note_watch(
        &self,
        creds: &PresentedCredentials,
        method: &'static str,
        range: &KeyRange,
    ) -> Option<AuditedWatch> {
        if !self.auditor.has_log() {
            return None;
        }
        let Caller { client, user, .. } = Box::pin(self.identify(creds)).await;
        Some(self.auditor.open_watch(client, user, method, range.clone()))
    }

    /// Like [`Admission::note_read`], for a caller that may have sent the password of user `name`.
    pub async fn note_page(&self, creds: &PresentedCredentials, name: &str, range: KeyRange) {
        if name.is_empty() || !self.auth.is_enabled().unwrap_or(true) {
            self.note_read(creds, range).await
        } else {
            let caller = Caller { user: name.to_owned(), ..creds.anonymous() };
            self.record_read(creds, &caller, range);
        }
    }

    /// Logs an administrative request, and returns the origin for its commands.
    pub async fn note_request(&self, creds: &PresentedCredentials) -> Origin {
        let Caller { client, user, .. } = self.identify(creds).await;
        let event = AuditEvent { name: "request", method: creds.method, ..AuditEvent::default() };
        self.auditor.record(&client, &user, event);
        self.auditor.origin(&client, &user)
    }

    pub(super) fn record_read(&self, creds: &PresentedCredentials, by: &Caller, range: KeyRange) {
        if self.auditor.covers(&range) {
            self.log_read(creds, by, range);
        }
    }

    fn log_read(&self, creds: &PresentedCredentials, by: &Caller, range: KeyRange) {
        let method = creds.method;
        let range = Some(range);
        let event = AuditEvent { name: "read", method, range, ..AuditEvent::default() };
        self.auditor.record(&by.client, &by.user, event);
    }

    /// Returns `decision` after noting a denial. Every auth decision passes through here.
    pub(super) async fn decided<T>(
        &self,
        creds: &PresentedCredentials,
        range: impl FnOnce() -> Option<KeyRange>,
        decision: Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(error) = decision.as_ref().err().and_then(denial) else { return decision };
        METRICS.rate_limit.denied.inc();
        if self.auditor.takes_events() {
            // Verifying an invalid token again could wait as long as the first time.
            let Caller { client, user, .. } = match decision {
                Err(Error::InvalidToken) => creds.anonymous(),
                _ => Box::pin(self.identify(creds)).await,
            };
            let event = AuditEvent { name: "denied", method: creds.method, range: range(), error };
            self.auditor.record(&client, &user, event);
        }
        decision
    }

    /// Like [`Admission::decided`], for a request that may carry the password of the user `name`.
    pub(super) async fn decided_by_password(
        &self,
        creds: &PresentedCredentials,
        name: &str,
        decision: Result<(), Error>,
    ) -> Result<(), Error> {
        if name.is_empty() || !self.auth.is_enabled()? {
            return self.decided(creds, || None, decision).await;
        }
        if decision.as_ref().err().and_then(denial).is_some() {
            METRICS.rate_limit.denied.inc();
        }
        self.record_login(creds, name, decision.as_ref().err()).await;
        decision
    }

    async fn record_login(&self, creds: &PresentedCredentials, name: &str, error: Option<&Error>) {
        let lacks_role = error == Some(&auth::Rejection::PermissionDenied.into());
        let (event, error) = match error.map(denial) {
            _ if !self.auditor.takes_events() => return,
            None => ("login", String::new()),
            Some(Some(error)) if lacks_role => ("denied", error),
            Some(Some(error)) => ("login-failed", error),
            // No decision was made.
            Some(None) => return,
        };
        // An unknown name may be a password that was typed into the wrong field.
        let view = self.reader.view(Freshness::Any).await;
        let is_known = view.is_ok_and(|view| view.user(name).is_ok_and(|user| user.is_some()));
        let event = AuditEvent { name: event, method: creds.method, range: None, error };
        self.auditor.record(&creds.anonymous().client, if is_known { name } else { "" }, event);
    }

    async fn identify(&self, creds: &PresentedCredentials) -> Caller {
        self.auth.caller(creds).await.unwrap_or_else(|_| creds.anonymous())
    }
}

/// Returns the reason if `error` is a denial.
fn denial(error: &Error) -> Option<String> {
    match error {
        Error::Rejected(Rejection::Auth(auth::Rejection::NotEnabled)) => None,
        Error::Rejected(Rejection::Auth(reason)) => Some(format!("{reason:?}")),
        Error::InvalidToken => Some(format!("{error:?}")),
        _ => None,
    }
}
