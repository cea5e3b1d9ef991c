//! Finds changes of values that would lock members out of their volumes, backup or cluster.

use serde_json::Value;

use super::{
    api::{Secrets, text},
    plan::Plan,
    settings::Settings,
};
use orrery_input::text_encoding::trim_secret;

const KEY_VOLUMES: [&str; 2] = ["encryption-key", "backup-key"];

/// A change to a release whose volumes exist.
pub(super) struct Change<'a> {
    pub(super) old: &'a Settings,
    pub(super) new: &'a Settings,
    pub(super) secrets: &'a Secrets,
}

impl Change<'_> {
    /// Returns each reason to reject the change, with what to do instead.
    pub(super) fn objections(&self, plan: &Plan) -> Vec<String> {
        // The other checks protect the volumes, which a renamed StatefulSet does not use.
        if self.old.name != self.new.name {
            return vec![renamed(&self.old.name, &self.new.name)];
        }
        let lost = plan.keys.keys().filter(|name| self.old.uses(name));
        let lost = lost.filter(|name| !self.secrets.contains_key(*name));
        let lost_cas = plan.cas.iter().filter(|ca| {
            let is_missing = |name| !self.secrets.contains_key(name);
            is_missing(&ca.secret) && ca.certificates.iter().any(|leaf| is_missing(&leaf.secret))
        });
        let lost = lost.chain(lost_cas.map(|ca| &ca.secret)).map(|name| {
            format!("the Secret {name} is in use but missing; create it again from your copy")
        });
        let changed = [self.addresses(), self.certificates(), self.master_key(), self.backup_key()];
        lost.chain(self.unknown_secrets(plan)).chain(changed.into_iter().flatten()).collect()
    }

    /// Objects to newly named Secrets that do not exist. Once recorded, they would count as in use.
    fn unknown_secrets(&self, plan: &Plan) -> impl Iterator<Item = String> {
        let supplied =
            ["server", "peer", "client"].into_iter().filter(|_| self.new.issuer == "existing");
        let named = supplied.chain(KEY_VOLUMES).flat_map(|volume| self.new.secrets(volume));
        let added = named.filter(|name| !self.old.uses(name) && !plan.keys.contains_key(*name));
        let unknown = added.filter(|name| !self.secrets.contains_key(*name));
        unknown.map(|name| format!("the Secret {name} does not exist; create it first"))
    }

    /// Returns whether a source of master keys is removed while the current one stays, which the
    /// members have to confirm.
    pub(super) fn removes_former_key_source(&self) -> bool {
        let is_removed = |old| self.new.key_sources().all(|new| new != old);
        self.old.key_sources().any(is_removed)
            && !self.old.current_key_source().is_some_and(is_removed)
    }

    fn addresses(&self) -> Option<String> {
        let Change { old, new, .. } = self;
        let value = match old.has_tls() == new.has_tls() {
            true => "the domain in multiCluster.releases or clusterDomain",
            false => "tls.enabled",
        };
        (old.peer_url != new.peer_url)
            .then(|| format!("{value} cannot change: the members dial {}", old.peer_url))
    }

    fn certificates(&self) -> Option<String> {
        let Change { old, new, .. } = self;
        if !new.has_tls() {
            return None;
        }
        if !old.peer_names.is_empty() && !old.peer_names.iter().any(|n| new.peer_names.contains(n))
        {
            return Some(format!(
                "tls.peerCommonNames must keep {} until all peer certificates are replaced",
                old.peer_names.join(" or ")
            ));
        }
        if new.issuer != "existing" {
            return (old.issuer != new.issuer).then(|| {
                format!(
                    "tls.source or an issuer changes from `{}` to `{}`, which replaces a CA in use",
                    old.issuer, new.issuer
                )
            });
        }
        ["peer", "server"].into_iter().find_map(|kind| {
            let name = self.lost_secret(kind, "ca.crt", |old, new| {
                let [old, new] = [old, new].map(String::from_utf8_lossy);
                new.contains(&*old) || old.contains(&*new)
            })?;
            Some(format!("tls.{kind}Secret is not known to trust the CA of the Secret {name}"))
        })
    }

    fn master_key(&self) -> Option<String> {
        let Change { old, new, .. } = self;
        if let Some(source) = old.current_key_source()
            && new.key_sources().all(|kept| kept != source)
        {
            return Some(match new.key_sources().next() {
                None => "the volumes are encrypted; keep encryption.enabled=true, and first set \
                         encryption.with=none"
                    .to_owned(),
                Some(_) => format!(
                    "the volumes need the master key at {source}; keep it beside the new source \
                     for one upgrade"
                ),
            });
        }
        new.secrets("encryption-key").first()?;
        let name = self.lost_secret("encryption-key", "key", |old, new| {
            let [old, new] = [old, new].map(String::from_utf8_lossy);
            old.lines().all(|key| new.lines().any(|kept| kept.trim() == key.trim()))
        })?;
        Some(format!(
            "encryption.keySecret is not known to have the keys of the Secret {name}; rotate \
             keys within that Secret"
        ))
    }

    fn backup_key(&self) -> Option<String> {
        let [old, new] = [self.old, self.new].map(|s| s.backup_url.trim_end_matches('/'));
        if old.is_empty() || old != new {
            return None;
        }
        let name = self.lost_secret("backup-key", "key", |old, new| old == new)?;
        Some(format!("the backup needs the Secret {name}; add it to backup.otherKeySecrets"))
    }

    /// Returns the current Secret of `volume`, unless it stays or a new one `covers` its `entry`.
    fn lost_secret(
        &self,
        volume: &str,
        entry: &str,
        covers: fn(&[u8], &[u8]) -> bool,
    ) -> Option<&String> {
        let old = self.old.secrets(volume).first()?;
        let read = |name: &String| {
            Some(trim_secret(&self.secrets.get(name)?.get(entry))).filter(|data| !data.is_empty())
        };
        let keeps =
            |new| new == old || read(old).zip(read(new)).is_some_and(|(a, b)| covers(&a, &b));
        (!self.new.secrets(volume).iter().any(keeps)).then_some(old)
    }
}

/// Objects to a StatefulSet with another name.
pub(super) fn renamed(old: &str, new: &str) -> String {
    format!(
        "fullnameOverride cannot change: the data is in the volumes of {old}, and {new} would start empty"
    )
}

/// Objects to generating keys for volumes of unknown settings, which may need earlier ones.
pub(super) fn generated_keys(plan: &Plan, new: &Settings, secrets: &Secrets) -> Vec<String> {
    let named = KEY_VOLUMES.into_iter().flat_map(|volume| new.secrets(volume));
    let missing =
        named.filter(|name| plan.keys.contains_key(*name) && !secrets.contains_key(*name));
    missing
        .map(|name| {
            format!("the kept volumes may need the Secret {name}; create it again from your copy")
        })
        .collect()
}

/// Checks an installation on volumes of unknown settings against the Secrets that were kept.
pub(super) fn kept_secrets(new: &Settings, secrets: &Secrets) -> Vec<String> {
    let values = [
        ("encryption-key", "encryption.enabled=true"),
        ("peer", "tls.enabled=true"),
        ("join", "tls.enabled=false"),
    ];
    let objection = |(volume, value)| {
        let name = format!("{}-{volume}", new.name);
        (secrets.contains_key(&name) && new.secrets(volume).is_empty()).then(|| {
            format!("the Secret {name} shows that the kept volumes were used with {value}")
        })
    };
    values.into_iter().filter_map(objection).collect()
}

/// Objects to a change of the claim template, which Kubernetes would reject mid-upgrade.
pub(super) fn claim_template(installed: &Value, new: &Value) -> Option<String> {
    let claim = |stateful_set: &Value| {
        let spec = &stateful_set["spec"]["volumeClaimTemplates"][0]["spec"];
        let size = orrery_input::size::parse(text(&spec["resources"]["requests"]["storage"]));
        (size.ok(), spec["storageClassName"].clone())
    };
    (claim(installed) != claim(new)).then(|| {
        format!(
            "persistence cannot change in a StatefulSet; expand the claims, run `kubectl delete \
             statefulset {} --cascade=orphan`, and upgrade again",
            text(&new["metadata"]["name"])
        )
    })
}
