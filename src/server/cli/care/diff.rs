//! `orrery diff`: the keys of a prefix or a namespace whose values differ between two moments.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::Args;

use super::{
    Backup, moment,
    past::{Cluster, State},
};
use crate::backup::Goal;
use base::{
    objects,
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
    tool::{client::Connection, failure::Failure},
    types::{REGISTRY, kind_of},
};

/// The one kind whose keys have another part before the namespace, and those parts.
const SERVICES: (&[u8], [&str; 2]) = (b"/registry/services/", ["specs/", "endpoints/"]);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// A revision, a time such as 2026-12-20T14:03:07Z, or how long ago, such as 10m.
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    from: Goal,

    /// The same [default: now].
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Option<Goal>,

    /// Show only which keys differ.
    #[arg(long)]
    keys_only: bool,

    #[command(flatten)]
    scope: Scope,

    #[command(flatten, next_help_heading = "Reaching the cluster")]
    connection: Connection,

    #[command(flatten)]
    backup: Backup,
}

/// Which keys are meant.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct Scope {
    /// A namespace of Kubernetes, with all its objects.
    #[arg(long, short = 'n', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,

    /// The keys that begin with this; '' for all.
    #[arg(long)]
    prefix: Option<String>,
}

/// A key with what it had then, and later.
pub(super) struct Changed {
    pub(super) key: Bytes,
    pub(super) then: Option<KeyValue>,
    pub(super) later: Option<KeyValue>,
}

impl Arguments {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::reach(&self.connection).await?;
        let then = cluster.state(self.from, &self.backup).await?;
        let later = cluster.state(self.to.unwrap_or(Goal::Newest), &self.backup).await?;
        let (changes, mut text) = (self.scope.changes(&then, &later).await?, String::new());
        for Changed { key, then, later } in &changes {
            let what = match (then, later) {
                (None, _) => "created",
                (_, None) => "deleted",
                _ => "changed",
            };
            text += &format!("{what}  {}\n", objects::key(key));
            if !self.keys_only {
                text += &difference(then.as_ref(), later.as_ref());
            }
        }
        Ok(text + &format!("Keys that differ between {then} and {later}: {}.\n", changes.len()))
    }
}

/// The fields that differ, as indented lines.
pub(super) fn difference(then: Option<&KeyValue>, later: Option<&KeyValue>) -> String {
    let fields = |kv: Option<&KeyValue>| {
        kv.map(|kv| objects::fields(&kv.key, &kv.value)).unwrap_or_default()
    };
    let lines = objects::difference(&fields(then), &fields(later));
    if lines.is_empty() && then.map(|kv| &kv.value) != later.map(|kv| &kv.value) {
        return "    (in what is not shown)\n".to_owned();
    }
    lines.iter().map(|line| format!("    {line}\n")).collect()
}

impl Scope {
    /// In the order of their keys.
    pub(super) async fn changes(
        &self,
        then: &State<'_>,
        later: &State<'_>,
    ) -> Result<Vec<Changed>, Failure> {
        let mut changes = Vec::new();
        for range in self.ranges([then, later]).await? {
            let (then, later) = tokio::try_join!(then.read(range.clone()), later.read(range))?;
            let mut then: BTreeMap<Bytes, KeyValue> =
                then.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
            for kv in later {
                let then = then.remove(&kv.key);
                if then.as_ref().is_none_or(|then| then.value != kv.value) {
                    changes.push(Changed { key: kv.key.clone(), then, later: Some(kv) });
                }
            }
            changes.extend(then.into_iter().map(|(key, kv)| Changed {
                key,
                then: Some(kv),
                later: None,
            }));
        }
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(changes)
    }

    async fn ranges(&self, states: [&State<'_>; 2]) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let Some(namespace) = &self.namespace else {
            return Ok(vec![below(self.prefix.as_deref().unwrap_or_default().as_bytes())]);
        };
        let (mut all, more) = tokio::try_join!(kinds(states[0]), kinds(states[1]))?;
        all.extend(more);
        if all.remove(SERVICES.0) {
            all.extend(SERVICES.1.map(|part| Bytes::from([SERVICES.0, part.as_bytes()].concat())));
        }
        let itself = [REGISTRY, b"namespaces/", namespace.as_bytes()].concat();
        let objects = all.iter().map(|kind| below(&[kind, namespace.as_bytes(), b"/"].concat()));
        Ok(objects.chain([(itself.into(), Bytes::new())]).collect())
    }
}

/// The prefixes of Kubernetes' kinds, with one read for each.
async fn kinds(state: &State<'_>) -> Result<BTreeSet<Bytes>, Failure> {
    let ((key, range_end), mut kinds) = (below(REGISTRY), BTreeSet::new());
    let mut next = RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
    while let Some(first) = state.range(next.clone()).await?.kvs.pop() {
        next.key = match kind_of(&first.key) {
            [] => [&first.key[..], &[0]].concat().into(),
            kind => {
                kinds.insert(Bytes::copy_from_slice(kind));
                below(kind).1
            }
        };
    }
    Ok(kinds)
}

/// The range of the keys with a prefix.
fn below(prefix: &[u8]) -> (Bytes, Bytes) {
    let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    (Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix }), end.into())
}
