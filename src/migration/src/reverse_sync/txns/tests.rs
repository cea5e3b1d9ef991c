//! Tests that apply the generated transactions to a second store, which stands in for the source.

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::*;
use orrery_proto::command::{Command, command::Operation};
use orrery_state_machine::{Entry, Payload, Reply, StateMachine};
use orrery_storage::{Location, Storage};
use orrery_types::LogId;

struct Store(Storage, StateMachine);

impl Store {
    fn new() -> Store {
        let storage = Storage::open(Location::Memory).unwrap();
        Store(storage.clone(), StateMachine::open(storage).unwrap())
    }

    fn txn(&mut self, txn: TxnRequest) -> TxnResponse {
        let command = Command { operation: Some(Operation::Txn(txn)), ..Command::default() };
        let id = LogId { term: 1, node: 1, index: 1 };
        let applied = self.1.apply(vec![Entry { id, payload: Payload::Command(command) }]);
        let Ok(Reply::Txn(resp)) = applied.unwrap().remove(0).reply else { panic!() };
        resp
    }

    fn change(&mut self, operations: impl IntoIterator<Item = Request>) {
        let success = operations.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        self.txn(TxnRequest { success, ..TxnRequest::default() });
    }

    fn view(&self) -> View {
        View::new(self.0.snapshot()).unwrap()
    }

    fn revision(&self) -> i64 {
        self.1.revision().get()
    }

    /// Executes `chain` and returns the revision that it applied, if any.
    fn apply(&mut self, chain: &Chain) -> Option<i64> {
        let before = self.revision();
        let applied = applied_revision(&self.txn(chain.txn.clone()), chain.last);
        assert_eq!(applied, Some(self.revision()).filter(|rev| *rev != before));
        applied
    }

    /// Returns the chains of the round after revision `done`.
    fn round(&self, done: i64, round: usize, chain: usize) -> Vec<Chain> {
        next_round(&self.view(), done, Pacer::new(round, chain)).unwrap().chains
    }

    #[track_caller]
    fn assert_same_history(&self, other: &Store) {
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
fn random_store(rng: &mut StdRng, keys: u64) -> Store {
    let mut store = Store::new();
    while store.revision() < 60 {
        let count = rng.random_range(1..=2);
        let keys: BTreeSet<_> = (0..count).map(|_| rng.random_range(0..keys)).collect();
        store.change(keys.iter().map(u64::to_string).map(|key| match rng.random_bool(0.6) {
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
fn in_order_requests_each_apply_one_revision() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (local, mut source) = (random_store(&mut rng, 3 + seed), Store::new());
        while source.revision() < local.revision() {
            for chain in local.round(source.revision(), 32, rng.random_range(1..6)) {
                assert!(source.apply(&chain).is_some(), "seed {seed}");
            }
            source.assert_same_history(&local);
        }
    }
}

#[test]
fn reordered_and_duplicate_requests_are_safe() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (local, mut source) = (random_store(&mut rng, 2 + seed / 2), Store::new());
        while source.revision() < local.revision() {
            let (done, max) = (source.revision(), rng.random_range(1..6));
            let mut chains = local.round(done, 32, max);
            for _ in 0..3 {
                chains.shuffle(&mut rng);
                for chain in &chains {
                    source.apply(chain);
                }
                assert!(source.revision() >= done + to_i64(max.min(chains.len())), "{seed}");
                assert!(source.revision() <= done + to_i64(chains.len()), "{seed}");
                source.assert_same_history(&local);
            }
        }
    }
}

#[test]
fn duplicate_request_does_not_recreate_key() {
    let (mut local, mut source) = (Store::new(), Store::new());
    local.change([put("k".to_owned())]);
    local.change([delete("k", "")]);
    let chains = local.round(1, 2, 2);
    let applied = [(); 3].map(|()| source.apply(&chains[0]));
    assert_eq!(applied, [Some(2), None, None]);
}

#[test]
fn chains_compensate_for_limited_reordering() {
    let local = store_of(20, |number| vec![put(number.to_string())]);
    let applied = |early: usize| {
        let (mut chains, mut source) = (local.round(1, 20, 4), Store::new());
        chains.rotate_right(early);
        chains.iter().filter_map(|chain| source.apply(chain)).count()
    };
    assert_eq!([0, 1, 3].map(applied), [20, 19, 17]);
    let (mut chains, mut source) = (local.round(1, 20, 4), Store::new());
    chains.drain(8..12);
    assert_eq!(chains.iter().filter_map(|chain| source.apply(chain)).count(), 8);
}

#[test]
fn chains_and_rounds_respect_size_limits() {
    // Returns the lengths of the first chain and of the round.
    let lengths = |change: fn(usize) -> Vec<Request>| {
        let chains = store_of(20, change).round(1, 128, 16);
        assert!(chains.iter().all(|chain| op_count(&chain.txn) <= OPERATIONS_MAX));
        (chains[0].last - 1, chains.len())
    };
    assert_eq!(lengths(|number| vec![put(number.to_string())]), (16, 20));
    assert_eq!(lengths(|_| (0..50).map(|key| put(key.to_string())).collect()), (2, 20));
    assert_eq!(lengths(|_| vec![put("k".repeat(CHAIN_BYTES))]), (1, ROUND_BYTES / CHAIN_BYTES));
}

#[test]
fn large_revisions_fit_max_txn_ops() {
    let (mut local, mut source) = (Store::new(), Store::new());
    let key = |number: usize| format!("k{number:04}");
    local.change((0..2000).map(key).map(put));
    local.change((0..400).step_by(2).map(|number| delete(&key(number), "")));
    local.change([delete("k0", "k0900"), delete("k1", "k1500"), put("k0950x".to_owned())]);
    local.change([delete("k", "k1700"), delete("k1700\0", "l"), put("k1700".to_owned())]);
    let mut operations = Vec::new();
    while source.revision() < local.revision() {
        let txn = local.round(source.revision(), 1, 1).remove(0).txn;
        operations.push(op_count(&txn));
        source.txn(txn);
    }
    source.assert_same_history(&local);
    assert!(operations.iter().all(|count| *count <= OPERATIONS_MAX), "{operations:?}");
    assert!(operations[2..].iter().all(|count| *count < 25), "{operations:?}");
}
