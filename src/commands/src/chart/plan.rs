//! The input of the setup job, which the chart's `setup.yaml` renders.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// What the chart is about to apply. Charts and images of different releases are combined, so
/// fields can only be added, with a default.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    pub(super) stateful_set: Value,
    /// `tls.source`, followed by any existing issuers.
    pub(super) issuer: String,
    /// The Secret with the last accepted settings.
    pub(super) record: String,
    /// All Secrets that the job may read.
    pub(super) readable: Vec<String>,
    /// The labels of new Secrets.
    pub(super) labels: Value,
    /// The Secrets to fill with a random value, each with the name of its entry.
    pub(super) keys: BTreeMap<String, String>,
    pub(super) cas: Vec<Ca>,
    /// The validity of certificates. That of CAs is twice as long.
    pub(super) days: u32,
    /// Pods that need `selector`, because the Services are about to require it.
    pub(super) pods: Vec<String>,
    pub(super) selector: Value,
    /// The code of a rejection to override.
    pub(super) accept: String,
}

/// A generated CA. Its Secret's name is also its common name.
#[derive(Deserialize)]
pub(super) struct Ca {
    pub(super) secret: String,
    pub(super) certificates: Vec<Leaf>,
}

/// A generated certificate.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Leaf {
    pub(super) secret: String,
    pub(super) common_name: String,
    /// DNS names and IP addresses.
    pub(super) hosts: Vec<String>,
}
