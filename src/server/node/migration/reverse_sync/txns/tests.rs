//! Tests that apply the generated transactions to a second store, which stands in for the source.

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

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

    /// Executes `chain` and returns the revision that it applied, if any.
    fn take(&mut self, chain: &Chain) -> Option<i64> {
        let before = self.revision();
        let made = made(&self.txn(chain.txn.clone()), chain.last);
        assert_eq!(made, Some(self.revision()).filter(|now| *now != before));
        made
    }

    /// Returns the chains of the round after revision `done`.
    fn round(&self, done: i64, round: usize, chain: usize) -> Vec<Chain> {
        after(&self.view(), done, Pace::of(round, chain)).unwrap().chains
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

/// Returns a store whose revisions each put or delete 1 or 2 of `keys` keys.
fn random_store(random: &mut StdRng, keys: u64) -> Store {
    let mut store = Store::new();
    while store.revision() < 60 {
        let count = random.random_range(1..=2);
        let keys: BTreeSet<_> = (0..count).map(|_| random.random_range(0..keys)).collect();
        store.change(keys.iter().map(u64::to_string).map(|key| match random.random_bool(0.6) {
            true => put(key),
            false => delete(&key, ""),
        }));
    }
    store
}

fn store_of(revisions: usize, change: impl Fn(usize) -> Vec<Request>) -> Store {
    let mut store = Store::new();
    (0..revisions).for_each(|number| store.change(change(number)));
    store
}

#[test]
fn each_request_of_a_round_in_order_makes_a_revision() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let (ours, mut source) = (random_store(&mut random, 3 + seed), Store::new());
        while source.revision() < ours.revision() {
            for chain in ours.round(source.revision(), 32, random.random_range(1..6)) {
                assert!(source.take(&chain).is_some(), "seed {seed}");
            }
            source.expect_history_of(&ours);
        }
    }
}

#[test]
fn requests_in_any_order_and_number_make_only_what_is_due() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let (ours, mut source) = (random_store(&mut random, 2 + seed / 2), Store::new());
        while source.revision() < ours.revision() {
            let (done, most) = (source.revision(), random.random_range(1..6));
            let mut chains = ours.round(done, 32, most);
            for _ in 0..3 {
                chains.shuffle(&mut random);
                for chain in &chains {
                    source.take(chain);
                }
                assert!(source.revision() >= done + count_of(most.min(chains.len())), "{seed}");
                assert!(source.revision() <= done + count_of(chains.len()), "{seed}");
                source.expect_history_of(&ours);
            }
        }
    }
}

#[test]
fn a_key_that_was_made_and_deleted_does_not_come_back() {
    let (mut ours, mut source) = (Store::new(), Store::new());
    ours.change([put("k".to_owned())]);
    ours.change([delete("k", "")]);
    let chains = ours.round(1, 2, 2);
    let made = [(); 3].map(|()| source.take(&chains[0]));
    assert_eq!(made, [Some(2), None, None]);
}

#[test]
fn requests_out_of_turn_cost_a_revision_each_as_far_as_chains_reach() {
    let ours = store_of(20, |number| vec![put(number.to_string())]);
    let made = |early: usize| {
        let (mut chains, mut source) = (ours.round(1, 20, 4), Store::new());
        chains.rotate_right(early);
        chains.iter().filter_map(|chain| source.take(chain)).count()
    };
    assert_eq!([0, 1, 3].map(made), [20, 19, 17]);
    let (mut chains, mut source) = (ours.round(1, 20, 4), Store::new());
    chains.drain(8..12);
    assert_eq!(chains.iter().filter_map(|chain| source.take(chain)).count(), 8);
}

#[test]
fn chains_and_rounds_end_where_the_source_would_refuse_or_suffer() {
    // Returns the lengths of the first chain and of the round.
    let lengths = |change: fn(usize) -> Vec<Request>| {
        let chains = store_of(20, change).round(1, 128, 16);
        assert!(chains.iter().all(|chain| allowance(&chain.txn) <= OPERATIONS_MAX));
        (chains[0].last - 1, chains.len())
    };
    assert_eq!(lengths(|number| vec![put(number.to_string())]), (16, 20));
    assert_eq!(lengths(|_| (0..50).map(|key| put(key.to_string())).collect()), (2, 20));
    assert_eq!(lengths(|_| vec![put("k".repeat(CHAIN_BYTES))]), (1, ROUND_BYTES / CHAIN_BYTES));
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
        let txn = ours.round(source.revision(), 1, 1).remove(0).txn;
        operations.push(allowance(&txn));
        source.txn(txn);
    }
    source.expect_history_of(&ours);
    assert!(operations.iter().all(|count| *count <= OPERATIONS_MAX), "{operations:?}");
    assert!(operations[2..].iter().all(|count| *count < 25), "{operations:?}");
}
