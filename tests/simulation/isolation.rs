//! A partitioned member serves only the reads that their consistency level allows.

use orrery_proto::{command::command::Operation, etcdserverpb::RangeRequest};
use orrery_requests::{Error, Freshness};
use orrery_types::Revision;

use super::{
    clients::put,
    endpoint::{CallError, Reply, Request},
    history::History,
    machine::{Bug, MEMBERS, REQUEST_TIMEOUT, VOTERS},
    nemesis::links_of,
    readers::within,
    world::World,
};

/// Revision returned by a read, or its error.
type Outcome = Result<i64, Error>;

/// A cluster with one follower to partition.
struct Fixture {
    world: World,
    leader: usize,
    follower: usize,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let mut world = World::new(seed, VOTERS, Bug::None, History::default());
        world.start();
        // Disable message loss, which can stall a connection for seconds and is not under test.
        world.stop_faults();
        let leader = world.wait_for_leader();
        let follower = (leader + 1) % MEMBERS;
        // The follower catches up, and the read index of that ages beyond the bounds under test.
        world.advance(2000);
        Fixture { world, leader, follower }
    }

    /// Writes to the leader and returns the new revision.
    fn write(&mut self, value: &str) -> i64 {
        let (ctx, leader) = (self.world.ctx(), self.leader);
        let operation = Operation::Put(put("a", value.to_owned(), 0));
        self.world.block_on(async move { ctx.write(leader, operation).await }).unwrap()
    }

    /// Reads from the follower. Returns the result and the latency in milliseconds.
    fn read(&mut self, freshness: Freshness) -> (Outcome, u64) {
        let (ctx, follower) = (self.world.ctx(), self.follower);
        let start = ctx.history.ms();
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let history = ctx.history.clone();
        let outcome = self.world.block_on(async move {
            match ctx.call(follower, Request::Range(range, freshness)).await {
                Ok(Reply::Range(_, revision)) => Ok(revision),
                Err(CallError::Error(error)) => Err(error),
                other => panic!("{other:?}"),
            }
        });
        (outcome, history.ms() - start)
    }

    #[track_caller]
    fn assert_immediate(&mut self, freshness: Freshness, revision: i64) {
        let (outcome, took) = self.read(freshness);
        assert_eq!(outcome, Ok(revision), "{freshness:?}");
        assert!(took <= 3, "{freshness:?} took {took} ms");
    }

    #[track_caller]
    fn assert_rejected(&mut self, freshness: Freshness) -> Error {
        let (outcome, took) = self.read(freshness);
        let min = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap();
        assert!((min..min + 10).contains(&took), "{freshness:?} took {took} ms: {outcome:?}");
        outcome.unwrap_err()
    }
}

fn session(revision: i64) -> Freshness {
    Freshness::AtLeast(Revision::from_wire(revision).unwrap())
}

#[test]
fn partitioned_member_honors_consistency_levels() {
    for seed in 1..=10 {
        let mut fixture = Fixture::new(seed);
        let first = fixture.write("one");
        // The first bounded read waits for a read index.
        let (outcome, took) = fixture.read(within(Some(1000), None));
        assert_eq!(outcome, Ok(first));
        assert!(took <= 200, "{took} ms");
        fixture.world.advance(3000);
        // From then on, the staleness tracker refreshes it in the background.
        fixture.assert_immediate(within(Some(1000), None), first);

        fixture.world.block(&links_of(fixture.follower), true);
        fixture.world.advance(300);
        let second = fixture.write("two");
        fixture.assert_immediate(within(Some(1000), None), first);
        fixture.assert_immediate(within(Some(1000), Some(5)), first);
        fixture.assert_immediate(Freshness::Any, first);
        fixture.assert_immediate(session(first), first);
        assert_eq!(fixture.assert_rejected(Freshness::Linearizable), Error::Timeout);
        let not_available = Error::SessionNotAvailable {
            requested: Revision::from_wire(second).unwrap(),
            current: Revision::from_wire(first).unwrap(),
        };
        assert_eq!(fixture.assert_rejected(session(second)), not_available);
        match fixture.assert_rejected(within(Some(1000), None)) {
            Error::TooStale(Some(age)) => {
                assert!((6000..8000).contains(&age.as_millis()), "{age:?}");
            }
            other => panic!("{other:?}"),
        }
        assert!(matches!(fixture.assert_rejected(within(None, Some(100))), Error::TooStale(_)));
        // A looser bound is still satisfied.
        fixture.assert_immediate(within(Some(30_000), None), first);

        fixture.world.block(&links_of(fixture.follower), false);
        for freshness in [session(second), within(Some(100), None), Freshness::Linearizable] {
            assert_eq!(fixture.read(freshness).0, Ok(second), "{freshness:?}");
        }
        fixture.world.advance(2000);
        fixture.assert_immediate(within(Some(1000), None), second);
    }
}
