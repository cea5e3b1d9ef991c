//! The transactions are sent to a second store, as a source would take them.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::{
    state_machine::{Entry, Payload, Reply, StateMachine},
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

    fn txn(&mut self, txn: TxnRequest) -> TxnResponse {
        let command = Command { operation: Some(Operation::Txn(txn)), ..Command::default() };
        let id = LogId { term: 1, node: 1, index: 1 };
        let applied = self.1.apply(vec![Entry { id, payload: Payload::Command(command) }]);
        let Ok(Reply::Txn(answer)) = applied.unwrap().remove(0).reply else { panic!() };
        answer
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
fn a_chain_makes_one_revision_each_time_it_is_sent() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut ours, mut source) = (Store::new(), Store::new());
        while ours.revision() < 60 {
            let key = random.random_range(0..3 + seed).to_string();
            ours.change([if random.random_bool(0.5) { put(key) } else { delete(&key, "") }]);
        }
        while source.revision() < ours.revision() {
            let chain = after(&ours.view(), source.revision(), 16).unwrap();
            for left in (0..chain.revisions).rev() {
                assert_eq!(made(&source.txn(chain.txn.clone())), Some(left));
            }
            source.expect_history_of(&ours);
        }
    }
}

#[test]
fn a_chain_that_is_sent_too_often_has_no_further_effect() {
    let (mut ours, mut source) = (Store::new(), Store::new());
    (0..2).for_each(|_| ours.change([put("k".to_owned())]));
    let chain = after(&ours.view(), 1, 2).unwrap();
    let made = [(); 4].map(|()| made(&source.txn(chain.txn.clone())));
    assert_eq!((made, source.revision()), ([Some(1), Some(0), None, None], 3));
}

#[test]
fn a_chain_ends_where_the_source_would_refuse_it() {
    let length = |change: fn(usize) -> Vec<Request>| {
        let mut ours = Store::new();
        (0..20).for_each(|number| ours.change(change(number)));
        after(&ours.view(), 1, 16).unwrap().revisions
    };
    assert_eq!(length(|number| vec![put(number.to_string())]), 16);
    assert_eq!(length(|_| (0..50).map(|key| put(key.to_string())).collect()), 2);
    assert_eq!(length(|_| vec![put("k".repeat(CHAIN_BYTES))]), 1);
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
        let txn = after(&ours.view(), source.revision(), 1).unwrap().txn;
        operations.push(allowance(&txn));
        source.txn(txn);
    }
    source.expect_history_of(&ours);
    assert!(operations.iter().all(|count| *count <= OPERATIONS_MAX), "{operations:?}");
    assert!(operations[2..].iter().all(|count| *count < 25), "{operations:?}");
}
