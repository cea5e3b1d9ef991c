//! Runs lock and election requests, which may wait in the background.

use orrery_proto::{
    etcdserverpb::{RangeRequest, kv_client::KvClient},
    v3electionpb::{LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{UnlockRequest, lock_client::LockClient},
};
use tonic::Status;

use super::{LockResult, Server};
use crate::conformance::{observer::observe, request::Request, response::Lines};
use orrery_testkit::{
    http,
    wait::{expect, until},
};

/// Orrery and etcd both include the watchers of waiting locks, campaigns and observers.
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

impl Server {
    pub(super) async fn lock_request(&mut self, request: Request) -> Result<Lines, Status> {
        let fmt = self.fmt;
        Ok(match request {
            Request::Lock { request, task } => {
                let task = task.map(|name| (name, queue_key(&request.name, request.lease)));
                let mut client = LockClient::new(self.channel.clone());
                let lock = async move {
                    let locked = client.lock(request).await?.into_inner();
                    Ok((fmt.lock(&locked), None))
                };
                self.run_or_spawn(lock, task, None).await?
            }
            Request::Unlock(key) => {
                let mut client = LockClient::new(self.channel.clone());
                let header = client.unlock(UnlockRequest { key }).await?.into_inner().header;
                self.check_header(header.as_ref(), fmt.header_only(header.as_ref()))
            }
            Request::Campaign { request, task, save_as } => {
                let task = task.map(|name| (name, queue_key(&request.name, request.lease)));
                let mut client = self.election();
                let campaign = async move {
                    let resp = client.campaign(request).await?.into_inner();
                    Ok((fmt.campaign(&resp), resp.leader))
                };
                self.run_or_spawn(campaign, task, save_as).await?
            }
            Request::Forge { leader, save_as } => {
                self.leaders.insert(save_as, leader);
                Lines::new()
            }
            Request::Proclaim { leader, value } => {
                let leader = self.leaders.get(&leader).cloned();
                let proclaimed =
                    self.election().proclaim(ProclaimRequest { leader, value }).await?;
                let header = proclaimed.into_inner().header;
                self.check_header(header.as_ref(), fmt.header_only(header.as_ref()))
            }
            Request::Leader(name) => {
                let leader = self.election().leader(LeaderRequest { name }).await?.into_inner();
                self.check_header(leader.header.as_ref(), fmt.leader(&leader))
            }
            Request::Resign { leader } => {
                let leader = self.leaders.get(&leader).cloned();
                let header = self.election().resign(ResignRequest { leader }).await?;
                let header = header.into_inner().header;
                self.check_header(header.as_ref(), fmt.header_only(header.as_ref()))
            }
            Request::Observe(name) => {
                self.observer = Some(observe(self.election(), LeaderRequest { name }));
                self.wait_blocked().await;
                Lines::new()
            }
            Request::Finish(name) => {
                let task = self.tasks.remove(&name).expect("unknown background call");
                let (lines, leader) = task.await.expect("background call panicked")?;
                self.leaders.extend(leader.map(|leader| (name, leader)));
                lines
            }
            Request::Pending(name) => {
                self.wait_blocked().await;
                let task = self.tasks.get(&name).expect("unknown background call");
                let state = if task.is_finished() { "has its answer" } else { "under way" };
                vec![state.to_owned()]
            }
            _ => unreachable!("not a lock or election request"),
        })
    }

    /// Waits until each background call and the observer has either ended or is watching a key.
    async fn wait_blocked(&self) {
        until("the background calls to block", async || {
            let watchers = http::metric(self.address, WATCHERS).await;
            let calls = self.tasks.values().filter(|task| !task.is_finished()).count();
            let observers = self.observer.iter().filter(|leaders| !leaders.is_closed()).count();
            let watches = self.streams.values().map(|stream| stream.watchers).sum::<usize>();
            let expected = calls + observers + watches;
            expect(watchers == expected as f64, format!("{watchers} of {expected} watchers"))
        })
        .await;
    }

    async fn run_or_spawn(
        &mut self,
        work: impl Future<Output = Result<LockResult, Status>> + Send + 'static,
        task: Option<(String, Option<Vec<u8>>)>,
        save_as: Option<String>,
    ) -> Result<Lines, Status> {
        if let Some((name, key)) = task {
            let call = tokio::spawn(work);
            // The revisions in the script assume that the call has joined the queue.
            if let Some(key) = &key {
                until(&format!("{name} to join the queue"), async || {
                    match self.has_key(key).await {
                        Ok(false) if !call.is_finished() => Err("it has no key"),
                        result => Ok(result),
                    }
                })
                .await?;
            }
            self.tasks.insert(name, call);
            return Ok(vec!["under way".to_owned()]);
        }
        let (lines, leader) = work.await?;
        self.leaders.extend(save_as.zip(leader));
        Ok(lines)
    }

    async fn has_key(&self, key: &[u8]) -> Result<bool, Status> {
        let range = RangeRequest { key: key.to_vec().into(), ..Default::default() };
        Ok(KvClient::new(self.channel.clone()).range(range).await?.into_inner().count > 0)
    }
}

/// Returns the key of a contender, unless the server chooses its lease.
fn queue_key(name: &[u8], lease: i64) -> Option<Vec<u8>> {
    (lease > 0).then(|| [name, format!("/{lease:x}").as_bytes()].concat())
}
