//! Rate limiting under faults: all clients share the minimum rate limit, and some far exceed it.

use std::time::Duration;

use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest},
    },
    types::{Format, LeaseId},
};
use server::node::Freshness;
use tokio::time::sleep;

use super::{
    super::{
        clients::{Shared, put},
        history::History,
        machine::{Broken, Death, MEMBERS, VOTERS},
    },
    World, run_prepared,
};
use crate::endpoint::{Reply, Request};

async fn set_budgets(shared: &Shared, member: usize) -> bool {
    let budgets = r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#;
    shared.call(member, Request::SetBudgets(serde_json::from_str(budgets).unwrap())).await.is_ok()
}

impl World {
    fn plan_budgets(&mut self) {
        self.programs = &[Format::BUDGETS];
        let shared = self.shared();
        self.spawn(async move {
            while !set_budgets(&shared, 0).await {
                sleep(Duration::from_millis(20)).await;
            }
            shared.history.note(|| "budgets are set".to_owned());
        });
        for member in 0..MEMBERS {
            let shared = self.shared();
            self.spawn(async move {
                let all =
                    RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
                while !shared.is_finishing() {
                    let _ = shared.call(member, Request::Range(all.clone(), Freshness::Any)).await;
                    sleep(Duration::from_millis(5)).await;
                }
            });
        }
    }
}

#[test]
fn members_under_faults_keep_every_promise_while_requests_wait() {
    let seeds = std::env::var("ORRERY_SIM_SEEDS").map_or(6, |seeds| seeds.parse().unwrap());
    let has_budgets = |seed: &u64| {
        let report = run_prepared(*seed, (VOTERS, Broken::Not), World::plan_budgets);
        let report = report.unwrap_or_else(|finding| panic!("seed {seed}: {finding:?}"));
        report.trace.iter().any(|line| line.ends_with("budgets are set"))
    };
    assert!((1..=seeds).filter(has_budgets).count() as u64 * 2 >= seeds);
}

#[test]
fn leases_elections_and_heartbeats_go_on_when_the_budget_is_overdrawn() {
    let mut world = World::new(1, VOTERS, Broken::Not, History::default());
    world.programs = &[Format::BUDGETS];
    world.start();
    let leader = world.until_led();
    world.pass(500);
    let (shared, member) = (world.shared(), (leader + 1) % MEMBERS);
    world.carry_out(async move {
        assert!(set_budgets(&shared, member).await);
        shared.call(member, Request::Grant(LeaseGrantRequest { id: 31, ttl: 4 })).await.unwrap();
        // Costs 5,939 request units, or 15 s of budget.
        let dear = PutRequest { value: vec![0; 600_000].into(), ..put("dear", String::new(), 0) };
        shared.write(member, Operation::Put(dear)).await.unwrap();
    });
    for round in 0..3 {
        if round == 1 {
            world.machine(leader).die(Death::Kill);
        }
        let shared = world.shared();
        world.carry_out(async move {
            let write =
                |key, lease| shared.write(member, Operation::Put(put(key, "v".into(), lease)));
            assert!(write("ordinary", 0).await.is_err());
            let renewed = shared.call(member, Request::KeepAlive(LeaseId::from_wire(31).unwrap()));
            assert!(matches!(renewed.await, Ok(Reply::KeptAlive(Some(4)))));
            write("election/1f", 31).await.unwrap();
            write("/registry/leases/kube-node-lease/a", 0).await.unwrap();
            let resign = DeleteRangeRequest { key: "election/1f".into(), ..Default::default() };
            shared.write(member, Operation::DeleteRange(resign)).await.unwrap();
        });
    }
}
