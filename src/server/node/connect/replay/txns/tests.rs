//! The transactions are sent to a second store, in order and out of it, once and again.

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::*;
use crate::{
    state_machine::{Entry, Payload, StateMachine},
    storage::{Place, Storage},
};
use base::{
    proto::command::{Command, command::Operation},
    types::LogId,
};

struct Store(Storage, StateMachine);

impl Store {
    fn new() -> Store {
        let storage = Storage::open(Place::Memory).unwrap();
        Store(storage.clone(), StateMachine::open(storage).unwrap())
    }

    fn txn(&mut self, txn: TxnRequest) {
        let command = Command { operation: Some(Operation::Txn(txn)), ..Command::default() };
        let id = LogId { term: 1, node: 1, index: 1 };
        let applied = self.1.apply(vec![Entry { id, payload: Payload::Command(command) }]);
        applied.unwrap().remove(0).reply.unwrap();
    }

    fn change(&mut self, operations: impl IntoIterator<Item = Request>) {
        let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        self.txn(TxnRequest { success, ..TxnRequest::default() });
    }

    fn view(&self) -> View {
        View::new(self.0.snapshot()).unwrap()
    }

    fn revision(&self) -> i64 {
        self.1.revision().get()
    }

    #[track_caller]
    fn expect_history_of(&self, other: &Store) {
        let hash = |store: &Store| store.view().keys().hash_kv(self.revision()).unwrap();
        assert_eq!(hash(self), hash(other));
    }
}

fn put(key: String) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() })
}

fn delete(key: &str, range_end: &str) -> Request {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

#[test]
fn transactions_that_come_in_any_order_make_the_same_history() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut ours, mut source) = (Store::new(), Store::new());
        while ours.revision() < 60 {
            let key = random.random_range(0..3).to_string();
            ours.change([if random.random_bool(0.5) { put(key) } else { delete(&key, "") }]);
        }
        while source.revision() < ours.revision() {
            let mut txns = after(&ours.view(), source.revision(), 8).unwrap().txns;
            txns.shuffle(&mut random);
            txns.into_iter().for_each(|txn| source.txn(txn));
            source.expect_history_of(&ours);
        }
    }
}

#[test]
fn a_transaction_that_is_sent_twice_has_its_effect_once() {
    let (mut ours, mut source) = (Store::new(), Store::new());
    (0..2).for_each(|_| ours.change([put("k".to_owned())]));
    for txn in after(&ours.view(), 1, 2).unwrap().txns {
        (0..2).for_each(|_| source.txn(txn.clone()));
    }
    assert_eq!(source.revision(), 3);
}

/// The allowance that a transaction needs, as etcd counts it.
fn allowance(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().filter_map(|operation| match &operation.request {
        Some(Request::RequestTxn(nested)) => Some(allowance(nested)),
        _ => None,
    });
    txn.success.len() + nested.max().unwrap_or(0)
}

#[test]
fn large_revisions_fit_into_what_etcd_allows() {
    let (mut ours, mut source) = (Store::new(), Store::new());
    let key = |number: usize| format!("k{number:04}");
    ours.change((0..2000).map(key).map(put));
    ours.change((0..400).step_by(2).map(|number| delete(&key(number), "")));
    ours.change([delete("k0", "k0900"), delete("k1", "k1500"), put("k0950x".to_owned())]);
    ours.change([delete("k", "k1700"), delete("k1700\0", "l"), put("k1700".to_owned())]);
    let mut operations = Vec::new();
    while source.revision() < ours.revision() {
        let txn = after(&ours.view(), source.revision(), 1).unwrap().txns.remove(0);
        operations.push(allowance(&txn));
        source.txn(txn);
    }
    source.expect_history_of(&ours);
    assert!(operations.iter().all(|count| *count <= OPERATIONS_MAX), "{operations:?}");
    assert!(operations[2..].iter().all(|count| *count < 25), "{operations:?}");
}
