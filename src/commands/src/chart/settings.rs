//! The part of a StatefulSet on which the members' volumes and backup depend.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::api::{items, text};

/// Stored as JSON in a Secret, which outlives the release as the volumes do.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Settings {
    pub(super) name: String,
    /// See [`super::plan::Plan::issuer`].
    pub(super) issuer: String,
    /// The record of a stopped cluster keeps the number that it had before.
    pub(super) replicas: u64,
    pub(super) peer_url: String,
    /// The common names that peers accept.
    pub(super) peer_names: Vec<String>,
    pub(super) key_file: String,
    /// The sockets of KMS plugins, the current one first.
    pub(super) kms: Vec<String>,
    pub(super) encrypt_with: String,
    pub(super) backup_url: String,
    /// The names of the Secrets that variables refer to.
    pub(super) variables: Vec<String>,
    /// The names of the Secrets of each volume.
    pub(super) volumes: BTreeMap<String, Vec<String>>,
}

impl Settings {
    /// Reads the StatefulSet of any release of the chart, including its extra flags and variables.
    pub(super) fn of(stateful_set: &Value, issuer: &str) -> Settings {
        let pod = &stateful_set["spec"]["template"]["spec"];
        let flag = |name| flag(&pod["containers"][0], name).to_owned();
        let list = |name| flag(name).split_terminator(',').map(str::to_owned).collect();
        let volume = |volume: &Value| {
            let sources = items(&volume["projected"]["sources"]).iter();
            let names = sources.map(|source| &source["secret"]["name"]);
            let names = names.chain([&volume["secret"]["secretName"]]).filter_map(Value::as_str);
            (text(&volume["name"]).to_owned(), names.map(str::to_owned).collect())
        };
        let variables = items(&pod["containers"][0]["env"]).iter();
        let variables = variables.filter_map(|v| v["valueFrom"]["secretKeyRef"]["name"].as_str());
        Settings {
            name: text(&stateful_set["metadata"]["name"]).to_owned(),
            issuer: issuer.to_owned(),
            replicas: stateful_set["spec"]["replicas"].as_u64().unwrap_or(0),
            peer_url: flag("initial-advertise-peer-urls"),
            peer_names: list("peer-cert-allowed-cn"),
            key_file: flag("encryption-key-file"),
            kms: list("encryption-kms"),
            encrypt_with: flag("encrypt-with"),
            backup_url: flag("backup-to"),
            variables: variables.map(str::to_owned).collect(),
            volumes: items(&pod["volumes"]).iter().map(volume).collect(),
        }
    }

    /// Returns the Secrets of a volume. For keys, the first is the current one.
    pub(super) fn secrets(&self, volume: &str) -> &[String] {
        self.volumes.get(volume).map_or(&[], Vec::as_slice)
    }

    pub(super) fn uses(&self, secret: &str) -> bool {
        self.volumes.values().flatten().chain(&self.variables).any(|name| name == secret)
    }

    pub(super) fn has_tls(&self) -> bool {
        self.peer_url.starts_with("https:")
    }

    /// Returns the plugins and the key file, in the order in which `auto` prefers them.
    pub(super) fn key_sources(&self) -> impl Iterator<Item = &String> {
        self.kms.iter().chain(Some(&self.key_file).filter(|path| !path.is_empty()))
    }

    /// Returns the source that wraps the data keys, or `None` if the members write plaintext.
    pub(super) fn current_key_source(&self) -> Option<&String> {
        match self.encrypt_with.as_str() {
            "none" => None,
            "key-file" => Some(&self.key_file),
            _ => self.key_sources().next(),
        }
    }
}

/// Returns the last value of a flag, or else that of its variable.
fn flag<'a>(container: &'a Value, name: &str) -> &'a str {
    let value = |arg| text(arg).trim_start_matches('-').strip_prefix(name)?.strip_prefix('=');
    let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    let variable = items(&container["env"]).iter().rfind(|entry| entry["name"] == variable);
    let flag = items(&container["command"]).iter().rev().find_map(value);
    flag.or(variable.map(|entry| text(&entry["value"]))).unwrap_or_default()
}
