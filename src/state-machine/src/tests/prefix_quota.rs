//! Checks prefix quotas against a model that applies each write to a copy and recounts.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::{prefix_quota, rate_limit};
use orrery_proto::{
    Format,
    throughput::{Budgets, BudgetsSet, Limit, LimitUsage, PrefixUsage},
};
use orrery_storage::metering::{Meter, measure};

const KEYS: [&str; 8] = ["a", "k/1", "k/2", "k/3", "k/n/1", "k/n/2", "k/n/3", "z"];

/// Maps each key to its size (key plus value) and its lease.
type Model = BTreeMap<&'static str, (u64, i64)>;

fn nested_limits() -> Vec<Limit> {
    let limit = |prefix: &str, keys, bytes| Limit { prefix: prefix.into(), keys, bytes };
    vec![limit("k/", 4, 200), limit("k/n/", 2, 0)]
}

impl Machine {
    fn with_format(format: Format) -> Machine {
        let machine = Machine::new();
        let snapshot = machine.storage.snapshot();
        let mut batch = snapshot.batch();
        membership::table::put_format(&mut batch, format);
        batch.write().unwrap();
        machine
    }

    fn count(&self) -> LimitUsage {
        let rev = self.machine.revision();
        prefix_quota::count(&self.storage.snapshot(), rev, &nested_limits(), Default::default())
            .unwrap()
    }

    fn set_limits(&mut self, counted: Option<LimitUsage>) {
        let version = rate_limit::read(&self.storage.snapshot()).unwrap().version;
        let budgets = Some(Budgets { limits: nested_limits(), ..Budgets::default() });
        let set = Box::new(BudgetsSet { budgets, version, counted });
        self.apply(Operation::BudgetsSet(set)).reply.unwrap();
    }

    fn usage(&self) -> Vec<PrefixUsage> {
        let (rows, rev) = (self.storage.snapshot(), self.machine.revision());
        prefix_quota::load(&rows, rev, &rate_limit::read(&rows).unwrap()).unwrap().unwrap().prefixes
    }
}

fn usage_of(model: &Model, limit: &Limit) -> PrefixUsage {
    let sizes = model.iter().filter(|(key, _)| key.starts_with(&limit.prefix)).map(|(_, v)| v.0);
    PrefixUsage { keys: sizes.clone().count() as u64, bytes: sizes.sum() }
}

fn fits(before: &Model, after: &Model, limit: &Limit) -> bool {
    let creates =
        after.keys().any(|key| key.starts_with(&limit.prefix) && !before.contains_key(key));
    let (before, after) = (usage_of(before, limit), usage_of(after, limit));
    let bytes = if creates { limit.bytes } else { limit.bytes * 11 / 10 };
    after.keys <= limit.keys && (bytes == 0 || after.bytes <= bytes.max(before.bytes))
}

/// Generates a transaction and applies it to `model`. The branch not taken would exceed every
/// quota.
fn random_txn(rng: &mut StdRng, model: &mut Model) -> TxnRequest {
    let mut requests = Vec::new();
    for (key, next) in KEYS.into_iter().zip(KEYS[1..].iter().chain(&["zz"])) {
        let (bytes, lease) = (rng.random_range(0..90), rng.random_range(0..2));
        match rng.random_range(0..9) {
            0 | 1 => {
                model.insert(key, ((key.len() + bytes) as u64, lease));
                let value = vec![0; bytes].into();
                requests.push(Request::RequestPut(PutRequest { value, ..put(key, "", lease) }));
            }
            2 => {
                model.remove(key);
                requests
                    .extend([delete(key, next), delete(key, "")].map(Request::RequestDeleteRange));
            }
            3 if model.contains_key(key) => {
                model.entry(key).and_modify(|entry| entry.1 = lease);
                let request = PutRequest { ignore_value: true, ..put(key, "", lease) };
                requests.push(Request::RequestPut(request));
            }
            _ => {}
        }
    }
    let nested = TxnRequest { success: operations(requests), ..TxnRequest::default() };
    TxnRequest {
        compare: vec![version_is("never", 1)],
        success: operations(KEYS.map(|key| Request::RequestPut(put(key, "", 0)))),
        failure: operations([Request::RequestTxn(nested)]),
    }
}

#[test]
fn quotas_match_model_across_restarts_and_compactions() {
    let (mut machine, mut rng) = (Machine::with_format(Format::QUOTAS), StdRng::seed_from_u64(1));
    let (mut model, mut counted, mut rejected) = (Model::new(), machine.count(), 0);
    machine.set_limits(Some(counted.clone()));
    machine.grant(1, 60);
    for step in 0..2000 {
        let mut after = model.clone();
        let reply = machine.apply(Operation::Txn(random_txn(&mut rng, &mut after))).reply;
        if nested_limits().iter().all(|limit| fits(&model, &after, limit)) {
            assert!(reply.is_ok(), "{step}: {reply:?}");
            model = after;
        } else {
            assert!(matches!(reply, Err(Rejection::QuotaExceeded { .. })), "{step}: {reply:?}");
            rejected += 1;
        }
        let revision = machine.machine.revision().get();
        match rng.random_range(0..30) {
            0 => machine.machine = StateMachine::open(machine.storage.clone()).unwrap(),
            1 => drop(machine.apply(compact(revision))),
            2 => counted = machine.count(),
            3 => machine.set_limits(Some(counted.clone())),
            4 => {
                machine.apply(revoke(1));
                machine.grant(1, 60);
                model.retain(|_, (_, lease)| *lease == 0);
            }
            _ => {}
        }
        let expected: Vec<_> =
            nested_limits().iter().map(|limit| usage_of(&model, limit)).collect();
        assert_eq!(machine.usage(), expected, "{step}");
    }
    assert!((200..1800).contains(&rejected), "{rejected}");
}

#[test]
fn quotas_are_not_enforced_before_format_upgrade() {
    for (format, is_counted, keys) in
        [(Format::QUOTAS, true, 2), (Format::QUOTAS, false, 3), (Format::RATE_LIMITS, true, 3)]
    {
        let mut machine = Machine::with_format(format);
        machine.set_limits(is_counted.then(|| machine.count()));
        KEYS[4..7].iter().for_each(|key| drop(machine.put(key, "", 0)));
        assert_eq!(machine.usage()[1].keys, keys);
    }
}

#[test]
fn recounts_stale_usage_left_by_older_release() {
    let mut machine = Machine::new();
    machine.set_limits(None);
    let stale = LimitUsage { version: machine.index, ..machine.count() };
    machine.put("k/1", "", 0);
    let snapshot = machine.storage.snapshot();
    let mut batch = snapshot.batch();
    prefix_quota::store(&mut batch, &stale);
    batch.write().unwrap();
    machine.machine = StateMachine::open(machine.storage.clone()).unwrap();
    machine.put("k/2", "", 0);
    assert_eq!(machine.usage()[0].keys, 2);
}

#[test]
fn bulk_deletion_reads_only_partly_deleted_prefixes() {
    for (range, remaining, has_reads) in [
        (delete("a", "zz"), [0, 0], false),
        (delete("k/n/", "k/n0"), [3, 0], true),
        (delete("k/1", "k/n/2"), [2, 2], true),
    ] {
        let mut machine = Machine::new();
        machine.set_limits(None);
        KEYS.iter().for_each(|key| drop(machine.put(key, "value", 0)));
        let mut usage = machine.usage();
        let events = machine.apply(Operation::DeleteRange(range)).events;
        assert_eq!(machine.usage(), machine.count().prefixes);

        let meter = Meter::new(rate_limit::segments(&Budgets::default()));
        let rows = machine.storage.snapshot();
        let track = || prefix_quota::track_revision(&rows, &nested_limits(), &mut usage, &events);
        measure(Some(&meter), track).unwrap();
        assert_eq!([usage[0].keys, usage[1].keys], remaining);
        assert_eq!(meter.take().iter().any(|(_, work)| work.seeks > 0), has_reads);
    }
}
