//! Descriptions of audit records, shared by the tools and the web UI.

use std::fmt;

use serde_json::{Value, json};

use super::{
    audit::{AuditRecord, Origin},
    mark::format_time,
};
use orrery_types::MemberId;

impl super::audit::AuditStatus {
    /// Returns whether the member has a log, although its history has never been audited.
    pub fn has_ended(&self) -> bool {
        self.sequence == 0 && !self.hash.is_empty()
    }
}

impl AuditRecord {
    /// The operation of a lease's revocation by the leader.
    pub const LEASE_EXPIRE: &str = "lease_expire";

    /// Says who made the change, such as `user ann, certificate web` or `lease 7 expired`.
    pub fn author(&self) -> String {
        let lease = String::from_utf8_lossy(&self.subject);
        match (&*self.operation, &self.origin) {
            (AuditRecord::LEASE_EXPIRE, _) => format!("lease {lease} expired"),
            ("lease_revoke", Some(origin)) => format!("{origin}, revoking lease {lease}"),
            ("mirror", _) => "the source cluster".to_owned(),
            (_, Some(origin)) => origin.to_string(),
            (_, None) => "the cluster".to_owned(),
        }
    }

    /// Returns the client's address, if it is known.
    pub fn address(&self) -> Option<&str> {
        self.origin.as_ref().map(|origin| &*origin.address).filter(|address| !address.is_empty())
    }

    /// Returns the form that the tools print with `-w json`.
    pub fn to_json(&self) -> Value {
        let origin = self.origin.clone().unwrap_or_default();
        let text = |text: String| Some(text).filter(|text| !text.is_empty());
        json!({
            "sequence": self.sequence,
            "time": format_time(self.unix_ms),
            "operation": self.operation,
            "author": self.author(),
            "user": text(origin.user),
            "certificate": text(origin.certificate),
            "address": text(origin.address),
            "member": (origin.member != 0).then(|| MemberId(origin.member).to_string()),
        })
    }
}

/// The author, and the address if it is known.
impl fmt::Display for AuditRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.author())?;
        self.address().map_or(Ok(()), |address| write!(f, ", from {address}"))
    }
}

/// The client's names. Clients choose them, so control characters are escaped.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (user, certificate) = (self.user.escape_debug(), self.certificate.escape_debug());
        match (self.user.is_empty(), self.certificate.is_empty()) {
            (true, true) => f.write_str("anonymous"),
            (true, false) => write!(f, "certificate {certificate}"),
            (false, true) => write!(f, "user {user}"),
            (false, false) => write!(f, "user {user}, certificate {certificate}"),
        }
    }
}
