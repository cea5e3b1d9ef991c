//! Key selection for `diff` and `undo`: a prefix or a Kubernetes namespace.

use std::collections::BTreeSet;

use bytes::Bytes;
use clap::Args;

use super::{changes::Changes, reader::State};
use orrery_cli::failure::{Failure, failed};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_types::{REGISTRY, kind_of};

/// Services are the only kind with an extra key segment before the namespace: the kind's prefix,
/// and its two sub-prefixes.
const SERVICES: (&[u8], [&[u8]; 2]) = (b"services/", [b"services/specs/", b"services/endpoints/"]);

#[derive(Debug, Args)]
pub(crate) struct Scope {
    /// Select a Kubernetes namespace and all objects in it.
    #[arg(long, short = 'n', required_unless_present = "prefix", conflicts_with = "prefix")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,

    /// Select the keys with this prefix; '' selects all keys.
    #[arg(long)]
    prefix: Option<String>,

    /// Key prefix of Kubernetes objects, as in kube-apiserver's --etcd-prefix.
    #[arg(long, value_name = "PREFIX", default_value = "/registry")]
    etcd_prefix: String,
}

impl Scope {
    /// Returns the prefix of all Kubernetes keys.
    pub(crate) fn registry(&self) -> String {
        format!("/{}/", self.etcd_prefix.trim_matches('/')).replace("//", "/")
    }

    /// Returns the prefix of all keys in the scope.
    pub(crate) fn prefix(&self) -> String {
        self.prefix.clone().unwrap_or_else(|| self.registry())
    }

    /// Returns whether the scope has the Kubernetes object at `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let Some(name) = key.strip_prefix(self.prefix().as_bytes()) else { return false };
        let Some(namespace) = &self.namespace else { return true };
        let mut parents = name.split(|byte| *byte == b'/').rev().skip(1);
        // A kind precedes the namespace.
        parents.next() == Some(namespace.as_bytes()) && parents.next().is_some()
    }

    /// # Errors
    /// Fails if the namespace exists in neither state, which means that its name or `--etcd-prefix`
    /// is wrong.
    pub(crate) async fn changes<'a>(
        &self,
        states: [&'a State<'a>; 2],
    ) -> Result<Changes<'a>, Failure> {
        let changes = Changes::new(states, &self.ranges(states).await?).await?;
        let ([old, new], prefix) = (states, self.prefix());
        match &self.namespace {
            _ if changes.keys > 0 => {}
            None => eprintln!("Warning: no key begins with {prefix:?} at {old} or at {new}."),
            Some(name) => {
                return Err(failed(format!(
                    "there is no namespace {name} under {prefix} at {old} or at {new}; check \
                     its name and --etcd-prefix"
                )));
            }
        }
        Ok(changes)
    }

    async fn ranges(&self, states: [&State<'_>; 2]) -> Result<Vec<RangeRequest>, Failure> {
        let prefix = self.prefix().into_bytes();
        let Some(namespace) = &self.namespace else { return Ok(vec![prefix_range(&prefix)]) };
        let (mut all, new_kinds) =
            tokio::try_join!(kinds(states[0], &prefix), kinds(states[1], &prefix))?;
        all.extend(new_kinds);
        if all.remove(SERVICES.0) {
            all.extend(SERVICES.1.map(<[u8]>::to_vec));
        }
        let key = [&prefix[..], b"namespaces/", namespace.as_bytes()].concat().into();
        let objects = all
            .iter()
            .map(|kind| prefix_range(&[&prefix, kind, namespace.as_bytes(), b"/"].concat()));
        let mut ranges: Vec<_> =
            objects.chain([RangeRequest { key, ..Default::default() }]).collect();
        ranges.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(ranges)
    }
}

/// Returns the prefixes of all Kubernetes kinds, relative to `registry`. Costs one read per kind.
async fn kinds(state: &State<'_>, registry: &[u8]) -> Result<BTreeSet<Vec<u8>>, Failure> {
    let mut next = RangeRequest { limit: 1, keys_only: true, ..prefix_range(registry) };
    let mut kinds = BTreeSet::new();
    while let Some(first) = state.range(next.clone()).await?.kvs.pop() {
        let canonical = [REGISTRY, first.key.strip_prefix(registry).unwrap_or_default()].concat();
        next.key = match kind_of(&canonical).strip_prefix(REGISTRY) {
            None => [&first.key[..], &[0]].concat().into(),
            Some(kind) => {
                kinds.insert(kind.to_vec());
                prefix_range(&[registry, kind].concat()).range_end
            }
        };
    }
    Ok(kinds)
}

/// Returns a request for all keys with `prefix`.
pub(crate) fn prefix_range(prefix: &[u8]) -> RangeRequest {
    let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    let key = Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix });
    RangeRequest { key, range_end: end.into(), ..RangeRequest::default() }
}
