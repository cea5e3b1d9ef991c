//! A partitioned member serves only the reads that their consistency level allows.

use std::time::Duration;

use base::{
    proto::{command::command::Operation, etcdserverpb::RangeRequest},
    types::Revision,
};
use server::node::{Error, Freshness};

use super::{
    clients::put,
    endpoint::{Reply, Request, Trouble},
    history::History,
    machine::{Broken, MEMBERS, REQUEST_TIMEOUT, VOTERS},
    readers::within,
    world::World,
};

/// Revision returned by a read, or its error.
type Outcome = Result<i64, Error>;

/// A cluster with one follower to partition.
struct Scene {
    world: World,
    leader: usize,
    follower: usize,
    others: Vec<(usize, usize)>,
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let mut world = World::new(seed, VOTERS, Broken::Not, History::default());
        world.start();
        // Disable message loss, which can stall a connection for seconds and is not under test.
        world.leave_in_peace();
        let leader = world.until_led();
        let follower = (leader + 1) % MEMBERS;
        let others = (0..MEMBERS).filter(|other| *other != follower);
        let others = others.flat_map(|other| [(follower, other), (other, follower)]).collect();
        Scene { world, leader, follower, others }
    }

    /// Writes to the leader and returns the new revision.
    fn write(&mut self, value: &str) -> i64 {
        let (shared, leader) = (self.world.shared(), self.leader);
        let operation = Operation::Put(put("a", value.to_owned(), 0));
        self.world.carry_out(async move { shared.write(leader, operation).await }).unwrap()
    }

    /// Reads from the follower. Returns the result and the latency in milliseconds.
    fn read(&mut self, freshness: Freshness) -> (Outcome, u64) {
        let (shared, follower) = (self.world.shared(), self.follower);
        let began = shared.history.ms();
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let history = shared.history.clone();
        let outcome = self.world.carry_out(async move {
            match shared.call(follower, Request::Range(range, freshness)).await {
                Ok(Reply::Range(_, revision)) => Ok(revision),
                Err(Trouble::Error(error)) => Err(error),
                other => panic!("{other:?}"),
            }
        });
        (outcome, history.ms() - began)
    }

    #[track_caller]
    fn check_at_once(&mut self, freshness: Freshness, revision: i64) {
        let (outcome, took) = self.read(freshness);
        assert_eq!(outcome, Ok(revision), "{freshness:?}");
        assert!(took <= 3, "{freshness:?} took {took} ms");
    }

    #[track_caller]
    fn check_refused(&mut self, freshness: Freshness) -> Error {
        let (outcome, took) = self.read(freshness);
        let least = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap();
        assert!((least..least + 10).contains(&took), "{freshness:?} took {took} ms: {outcome:?}");
        outcome.unwrap_err()
    }
}

fn session(revision: i64) -> Freshness {
    Freshness::AtLeast(Revision::from_wire(revision).unwrap())
}

#[test]
fn a_member_that_is_cut_off_serves_what_its_level_allows() {
    for seed in 1..=10 {
        let mut scene = Scene::new(seed);
        let first = scene.write("one");
        // Staleness is unknown at first, so the first bounded read waits for a read index.
        let (outcome, took) = scene.read(within(Some(1000), None));
        assert_eq!(outcome, Ok(first));
        assert!(took <= 200, "{took} ms");
        scene.world.pass(3000);
        // From then on, the staleness tracker refreshes it in the background.
        scene.check_at_once(within(Some(1000), None), first);

        scene.world.block(&scene.others.clone(), true);
        scene.world.pass(300);
        let second = scene.write("two");
        scene.check_at_once(within(Some(1000), None), first);
        scene.check_at_once(within(Some(1000), Some(5)), first);
        scene.check_at_once(Freshness::Any, first);
        scene.check_at_once(session(first), first);
        assert_eq!(scene.check_refused(Freshness::Linearizable), Error::Timeout);
        let not_available = Error::SessionNotAvailable {
            asked: Revision::from_wire(second).unwrap(),
            newest: Revision::from_wire(first).unwrap(),
        };
        assert_eq!(scene.check_refused(session(second)), not_available);
        match scene.check_refused(within(Some(1000), None)) {
            Error::TooStale(Some(age)) => {
                assert!((6000..8000).contains(&age.as_millis()), "{age:?}");
            }
            other => panic!("{other:?}"),
        }
        assert!(matches!(scene.check_refused(within(None, Some(100))), Error::TooStale(_)));
        // A looser bound is still satisfied.
        scene.check_at_once(within(Some(30_000), None), first);

        scene.world.block(&scene.others.clone(), false);
        for freshness in [session(second), within(Some(100), None), Freshness::Linearizable] {
            assert_eq!(scene.read(freshness).0, Ok(second), "{freshness:?}");
        }
        scene.world.pass(Duration::from_secs(2).as_millis() as u64);
        scene.check_at_once(within(Some(1000), None), second);
    }
}
