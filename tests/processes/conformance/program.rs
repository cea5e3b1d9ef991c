//! Random programs: request sequences whose responses do not depend on timing or scheduling, so
//! that two servers must agree on them.
//!
//! The sets of keys, values and leases are small so that requests collide, and some requests are
//! invalid. TTLs are far apart because remaining times differ slightly between servers. Locks are
//! never contended: each lease has its own. There are at most 12 keys, up to which etcd's sort is
//! stable.

use bytes::Bytes;
use orrery_proto::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest,
        PutRequest, RangeRequest, WatchCreateRequest, range_request::SortTarget,
    },
    v3electionpb::CampaignRequest,
    v3lockpb::LockRequest,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    random_txn,
    request::{CHOSEN, Request},
};

const KEYS: [&[u8]; 7] = [b"a", b"a\0", b"ab", b"b", b"c", b"\0", b"\xff"];
/// Range ends other than a key, `\0` and the empty end.
const ENDS: [&[u8]; 4] = [b"b/", b"z", b"a\xff", b"\xff\xff"];
const VALUES: [&[u8]; 5] = [b"", b"1", b"2", b"x y", b"\0"];
/// Lease IDs that may be granted, with their TTLs in thousands of seconds.
const LEASES: [(i64, i64); 4] = [(7, 10), (8, 30), (-9, 60), (1 << 40, 90)];
/// Never granted.
const NO_LEASE: i64 = 404;
const CHOSEN_TTL: i64 = 120_000;
const STREAMS: [&str; 2] = ["main", "other"];

/// A sequence of requests generated from a seed.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub seed: u64,
    /// Requires empty servers, and ends with `HashKV` of every revision.
    pub fresh: bool,
    pub requests: Vec<Request>,
}

impl Program {
    pub(crate) fn new(seed: u64) -> Program {
        let fresh = seed.is_multiple_of(FRESH_EVERY);
        let mut rng = Generator::new(seed, fresh);
        let length = rng.pick(20..=60);
        let mut requests = Vec::new();
        while requests.len() < length {
            let request = rng.request();
            rng.track(&request);
            requests.push(request);
        }
        if fresh {
            requests.extend((-1..=rng.revision + 2).map(Request::HashKv));
        }
        Program { seed, fresh, requests }
    }
}

/// Only 1 in this many programs is fresh, because starting servers is slow.
const FRESH_EVERY: u64 = 50;

/// Generates random requests, and tracks the approximate server state.
pub(super) struct Generator {
    rng: StdRng,
    fresh: bool,
    /// An estimate of the current revision, possibly slightly high.
    revision: i64,
    has_chosen: bool,
    open: Vec<&'static str>,
    /// Relative frequencies of KV, lease, watch and lock requests.
    weights: [u32; 4],
}

impl Generator {
    pub(super) fn new(seed: u64, fresh: bool) -> Generator {
        let mut rng = StdRng::seed_from_u64(seed);
        // Some programs have no watches, leases or locks at all.
        let weights = [20, 6, 6, 4].map(|max| if rng.random_bool(0.6) { max } else { max / 20 });
        Generator { rng, fresh, revision: 1, has_chosen: false, open: Vec::new(), weights }
    }

    pub(super) fn pick(&mut self, range: std::ops::RangeInclusive<usize>) -> usize {
        self.rng.random_range(range)
    }

    pub(super) fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    pub(super) fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("choices are not empty").clone()
    }

    fn track(&mut self, request: &Request) {
        match request {
            Request::Put(_) | Request::Txn(_) | Request::Lock { .. } => self.revision += 1,
            Request::Delete(_) | Request::Revoke(_) | Request::Unlock(_) => {
                self.revision += i64::from(self.rng.random_bool(0.5));
            }
            Request::Grant(LeaseGrantRequest { id: 0, .. }) => self.has_chosen = true,
            Request::Watch { stream, .. } => {
                self.open.extend(STREAMS.iter().filter(|name| *name == stream));
            }
            _ => (),
        }
    }

    fn request(&mut self) -> Request {
        let kv = self.weights[0] + 10;
        let [_, leases, watches, locks] = self.weights;
        let roll = self.rng.random_range(0..kv + leases + watches + locks);
        if roll < kv {
            self.kv()
        } else if roll < kv + leases {
            self.lease_request()
        } else if roll < kv + leases + watches {
            self.watch_request()
        } else {
            self.lock_request()
        }
    }

    fn kv(&mut self) -> Request {
        match self.rng.random_range(0..100) {
            0..30 => Request::Put(self.put()),
            30..55 => Request::Range(self.range()),
            55..62 => Request::RangeStream(self.range_stream()),
            62..72 => Request::Delete(self.delete()),
            72..92 => Request::Txn(random_txn::txn(self)),
            92..96 if self.fresh => Request::HashKv(self.revision()),
            _ => Request::Compact(CompactionRequest {
                revision: self.revision(),
                // Hashes are comparable only after physical compaction.
                physical: self.fresh || self.chance(50),
            }),
        }
    }

    pub(super) fn key(&mut self) -> Bytes {
        if self.chance(1) { Bytes::new() } else { Bytes::from_static(self.choose(&KEYS)) }
    }

    pub(super) fn value(&mut self) -> Bytes {
        Bytes::from_static(self.choose(&VALUES))
    }

    /// Returns a range end: empty, a key, `\0` (unbounded), or one of `ENDS`.
    pub(super) fn end(&mut self) -> Bytes {
        match self.rng.random_range(0..10) {
            0..4 => Bytes::new(),
            4..6 => Bytes::from_static(self.choose(&KEYS)),
            6..8 => Bytes::from_static(b"\0"),
            _ => Bytes::from_static(self.choose(&ENDS)),
        }
    }

    /// Returns a revision, usually an existing one.
    pub(super) fn revision(&mut self) -> i64 {
        let now = self.revision;
        match self.rng.random_range(0..100) {
            0..60 => self.rng.random_range(1..=now),
            60..75 => self.rng.random_range((now - 4).max(1)..=now),
            75..90 => self.rng.random_range(now..=now + 3),
            90..94 => 0,
            94..97 => -1,
            97..99 => i64::MIN,
            _ => i64::MAX,
        }
    }

    /// Returns a revision in `percent` percent of calls, otherwise 0.
    fn revision_option(&mut self, percent: u32) -> i64 {
        if self.chance(percent) { self.revision() } else { 0 }
    }

    pub(super) fn lease(&mut self) -> i64 {
        match self.rng.random_range(0..100) {
            0..8 => NO_LEASE,
            8..30 if self.has_chosen => CHOSEN,
            _ => self.choose(&LEASES).0,
        }
    }

    pub(super) fn put(&mut self) -> PutRequest {
        let with_lease = self.weights[1] > 0;
        let ignore_value = self.chance(6);
        let ignore_lease = self.chance(6);
        PutRequest {
            key: self.key(),
            value: if ignore_value && self.chance(80) { Bytes::new() } else { self.value() },
            lease: if with_lease && self.chance(if ignore_lease { 10 } else { 30 }) {
                self.lease()
            } else {
                0
            },
            prev_kv: self.chance(30),
            ignore_value,
            ignore_lease,
        }
    }

    pub(super) fn range(&mut self) -> RangeRequest {
        let any_enum = |rng: &mut Generator, valid: std::ops::RangeInclusive<i32>| {
            if rng.chance(2) {
                rng.choose(&[-1, 9])
            } else if rng.chance(70) {
                0
            } else {
                rng.rng.random_range(valid)
            }
        };
        let keys_only = self.chance(15);
        RangeRequest {
            key: self.key(),
            range_end: self.end(),
            limit: if self.chance(70) { 0 } else { self.choose(&[1, 2, 3, 100, -1, i64::MAX]) },
            revision: self.revision_option(40),
            sort_order: any_enum(self, 1..=2),
            // With any other target, etcd omits leases from keys-only results.
            sort_target: if keys_only { SortTarget::Value as i32 } else { any_enum(self, 1..=4) },
            serializable: self.chance(20),
            keys_only,
            count_only: self.chance(8),
            min_mod_revision: self.revision_option(8),
            max_mod_revision: self.revision_option(8),
            min_create_revision: self.revision_option(8),
            max_create_revision: self.revision_option(8),
        }
    }

    /// Clears the sort target if there is no sort order. Otherwise etcd sorts each chunk separately
    /// and resumes after whichever key came last.
    fn range_stream(&mut self) -> RangeRequest {
        let range = self.range();
        let unordered = range.sort_order == 0 && range.sort_target < 5;
        if unordered { RangeRequest { sort_target: 0, keys_only: false, ..range } } else { range }
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest { key: self.key(), range_end: self.end(), prev_kv: self.chance(40) }
    }

    fn lease_request(&mut self) -> Request {
        match self.rng.random_range(0..100) {
            0..45 => Request::Grant(self.grant()),
            45..55 => Request::Revoke(self.lease()),
            55..65 => Request::KeepAlive(self.lease()),
            65..90 => Request::TimeToLive(LeaseTimeToLiveRequest {
                id: self.lease(),
                keys: self.chance(80),
            }),
            _ => Request::Leases,
        }
    }

    fn grant(&mut self) -> LeaseGrantRequest {
        let (id, thousands) = self.choose(&LEASES);
        if self.chance(4) {
            return LeaseGrantRequest { ttl: 9_000_000_001, id };
        }
        // Hashes cover lease IDs, so fresh programs cannot use a server-assigned ID. Others need
        // only one.
        if self.chance(15) && !self.has_chosen && !self.fresh {
            return LeaseGrantRequest { ttl: CHOSEN_TTL, id: 0 };
        }
        LeaseGrantRequest { ttl: thousands * 1_000, id }
    }

    fn watch_request(&mut self) -> Request {
        let stream = match self.open.as_slice() {
            [] => None,
            open => Some(open[self.rng.random_range(0..open.len())].to_owned()),
        };
        match (self.rng.random_range(0..100), stream) {
            (0..15, Some(stream)) => {
                Request::Cancel { stream, id: self.choose(&[0, 0, 0, 1, 1, 2, 5, -1]) }
            }
            (15..25, Some(stream)) => Request::Progress { stream },
            _ => {
                let stream = if self.chance(80) { STREAMS[0] } else { STREAMS[1] };
                Request::Watch { stream: stream.to_owned(), create: self.watch() }
            }
        }
    }

    fn watch(&mut self) -> WatchCreateRequest {
        let now = self.revision;
        let start_revision = match self.rng.random_range(0..100) {
            0..50 => 0,
            50..90 => self.rng.random_range(1..=now),
            90..94 => self.rng.random_range(now..=now + 5),
            94..96 => i64::MAX,
            96..98 => -1,
            _ => self.revision(),
        };
        let all_filters: [&[i32]; 5] = [&[0], &[1], &[1], &[0, 1], &[1, 7]];
        WatchCreateRequest {
            key: self.key(),
            range_end: if self.chance(50) { Bytes::from_static(b"\0") } else { self.end() },
            start_revision,
            prev_kv: self.chance(40),
            progress_notify: self.chance(20),
            fragment: self.chance(20),
            filters: if self.chance(20) { self.choose(&all_filters).to_vec() } else { Vec::new() },
            watch_id: if self.chance(25) { self.choose(&[1, 2, 5, 1 << 40]) } else { 0 },
        }
    }

    /// Generates a lock or election request. Each lock and election is used by a single lease.
    fn lock_request(&mut self) -> Request {
        let (id, thousands) = self.choose(&LEASES[..2]);
        let lease = if self.chance(5) { NO_LEASE } else { id };
        let lock = Bytes::from(format!("m{id}"));
        let election = Bytes::from(format!("e{id}"));
        let leader = format!("leader{id}");
        match self.rng.random_range(0..100) {
            0..15 => Request::Grant(LeaseGrantRequest { ttl: thousands * 1_000, id }),
            15..35 => Request::Lock { request: LockRequest { name: lock, lease }, task: None },
            35..45 => Request::Unlock(Bytes::from(format!("m{id}/{id}"))),
            45..65 => Request::Campaign {
                request: CampaignRequest { name: election, lease, value: self.value() },
                task: None,
                save_as: Some(leader),
            },
            65..78 => Request::Proclaim { leader, value: self.value() },
            78..90 => Request::Leader(election),
            _ => Request::Resign { leader },
        }
    }
}
