//! Clients that issue bounded-staleness and session reads.

use std::time::Duration;

use orrery_proto::etcdserverpb::RangeRequest;
use orrery_requests::{Freshness, StalenessBound};
use orrery_types::Revision;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::time::sleep;

use super::{clients::ClientContext, machine::MEMBERS};

/// Staleness bounds, from below one round trip to above the longest fault.
const BOUNDS_MS: [u64; 6] = [0, 5, 30, 100, 400, 3000];

const REVISION_BOUNDS: [u64; 3] = [0, 2, 10];

/// Reads from random members, carrying one session across them.
pub(crate) async fn run_reader(ctx: ClientContext, client: usize, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut member = client % MEMBERS;
    let pause_max = rng.random_range(5..60u64);
    // Mostly use one bound, so that the staleness tracker settles on its refresh rate.
    let default_ms = *BOUNDS_MS.choose(&mut rng).unwrap();
    let mut session_rev = 1;
    while !ctx.is_stopping() {
        sleep(Duration::from_millis(rng.random_range(1..=pause_max))).await;
        let freshness = match rng.random_range(0..10) {
            0..5 => within(Some(default_ms), None),
            5 => within(Some(*BOUNDS_MS.choose(&mut rng).unwrap()), None),
            6 => within(None, REVISION_BOUNDS.choose(&mut rng).copied()),
            7 => within(Some(default_ms), REVISION_BOUNDS.choose(&mut rng).copied()),
            _ => Freshness::AtLeast(Revision::from_wire(session_rev).unwrap()),
        };
        let range =
            RangeRequest { key: "a".into(), range_end: "f".into(), ..RangeRequest::default() };
        match ctx.read(member, range, freshness).await {
            Some(revision) => session_rev = session_rev.max(revision),
            None => member = rng.random_range(0..MEMBERS),
        }
        if rng.random_bool(0.1) {
            member = rng.random_range(0..MEMBERS);
        }
    }
}

pub(crate) fn within(ms: Option<u64>, revisions: Option<u64>) -> Freshness {
    Freshness::Within(StalenessBound { time: ms.map(Duration::from_millis), revisions })
}
