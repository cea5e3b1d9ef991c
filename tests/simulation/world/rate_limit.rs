//! Rate limiting under faults: all clients share the minimum rate limit, and some far exceed it.

use std::time::Duration;

use orrery_proto::{
    Format,
    command::command::Operation,
    etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest},
};
use orrery_requests::Freshness;
use orrery_types::LeaseId;
use tokio::time::sleep;

use super::{
    super::{
        clients::{ClientContext, put},
        history::History,
        machine::{Bug, Crash, MEMBERS, VOTERS},
    },
    World, run_with,
};
use crate::endpoint::{Reply, Request};

async fn set_budgets(ctx: &ClientContext, member: usize) -> bool {
    let budgets = r#"{"containers": [{"name": "EtcdData", "throughput": 400}]}"#;
    ctx.call(member, Request::SetBudgets(serde_json::from_str(budgets).unwrap())).await.is_ok()
}

impl World {
    fn enable_rate_limit(&mut self) {
        self.versions = &[Format::RATE_LIMITS];
        let ctx = self.ctx();
        self.spawn(async move {
            while !set_budgets(&ctx, 0).await {
                sleep(Duration::from_millis(20)).await;
            }
            ctx.history.trace(|| "budgets are set".to_owned());
        });
        for member in 0..MEMBERS {
            let ctx = self.ctx();
            self.spawn(async move {
                let all =
                    RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
                while !ctx.is_stopping() {
                    let _ = ctx.call(member, Request::Range(all.clone(), Freshness::Any)).await;
                    sleep(Duration::from_millis(5)).await;
                }
            });
        }
    }
}

#[test]
fn invariants_hold_under_rate_limit() {
    let seeds = std::env::var("ORRERY_SIM_SEEDS").map_or(6, |seeds| seeds.parse().unwrap());
    let has_budgets = |seed: &u64| {
        let report = run_with(*seed, (VOTERS, Bug::None), World::enable_rate_limit);
        let report = report.unwrap_or_else(|failure| panic!("seed {seed}: {failure:?}"));
        report.trace.iter().any(|line| line.ends_with("budgets are set"))
    };
    assert!((1..=seeds).filter(has_budgets).count() as u64 * 2 >= seeds);
}

#[test]
fn leases_elections_and_heartbeats_survive_exhausted_budget() {
    let mut world = World::new(1, VOTERS, Bug::None, History::default());
    world.versions = &[Format::RATE_LIMITS];
    world.start();
    let leader = world.wait_for_leader();
    world.advance(500);
    let (ctx, member) = (world.ctx(), (leader + 1) % MEMBERS);
    world.block_on(async move {
        assert!(set_budgets(&ctx, member).await);
        ctx.call(member, Request::Grant(LeaseGrantRequest { id: 31, ttl: 4 })).await.unwrap();
        // Costs 5,939 request units, or 15 s of budget.
        let large = PutRequest { value: vec![0; 600_000].into(), ..put("dear", String::new(), 0) };
        ctx.write(member, Operation::Put(large)).await.unwrap();
    });
    for round in 0..3 {
        if round == 1 {
            world.machine(leader).crash(Crash::Kill);
        }
        let ctx = world.ctx();
        world.block_on(async move {
            let write = |key, lease| ctx.write(member, Operation::Put(put(key, "v".into(), lease)));
            assert!(write("ordinary", 0).await.is_err());
            let renewed = ctx.call(member, Request::KeepAlive(LeaseId::from_wire(31).unwrap()));
            assert!(matches!(renewed.await, Ok(Reply::KeepAlive(Some(4)))));
            write("election/1f", 31).await.unwrap();
            write("/registry/leases/kube-node-lease/a", 0).await.unwrap();
            let resign = DeleteRangeRequest { key: "election/1f".into(), ..Default::default() };
            ctx.write(member, Operation::DeleteRange(resign)).await.unwrap();
        });
    }
}
