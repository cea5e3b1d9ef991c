//! The checks of `orrery verify`, run with the built-in gRPC client.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_stream::{StreamExt, iter, once};
use tonic::transport::Channel;

use super::{Check, MemberStatus};
use crate::{
    cluster_dir::{ClusterDir, State},
    up::plan::Role,
};
use orrery_proto::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
        PutRequest, RangeRequest, StatusRequest, WatchCreateRequest, WatchRequest,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    region::{RegionsShowRequest, regions_client::RegionsClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

/// Timeout for one check, which takes a few intercontinental round trips.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Time allowed for a newly started member to connect to the leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prefix of the test keys, which are deleted afterwards.
const TEST_PREFIX: &str = "orrery/verify/";

/// Prefix of Kubernetes' keys.
const REGISTRY: &str = "/registry";

/// A test key that matches no Kubernetes resource type. Also deleted afterwards.
const REGISTRY_KEY: &str = "/registry/orrery/verify";

const LEASE_TTL_SECS: i64 = 60;

/// Connections to every member, with one selected per region.
pub(super) struct Connections {
    /// In priority order.
    regions: Vec<(String, anyhow::Result<Channel>)>,
    /// Region, name, connection.
    members: Vec<(String, String, anyhow::Result<Channel>)>,
}

impl Connections {
    pub(super) async fn open(output: &ClusterDir, state: &State) -> Connections {
        let regions = state.plan.serving_regions();
        let local = regions.iter().flat_map(|region| {
            let endpoints = state.endpoints(region).into_iter();
            endpoints.filter(move |endpoint| endpoint.member_region == *region)
        });
        let connects = local.map(|endpoint| async move {
            let channel = timeout(CHECK_TIMEOUT, output.connect(&endpoint.url)).await;
            let channel = channel.unwrap_or_else(|_| bail!("{}: timed out", endpoint.url));
            (endpoint.member_region, endpoint.member, channel)
        });
        let members = join_all(connects).await;
        let pick = |region: &String| {
            let mut local = members.iter().filter(|(r, _, _)| r == region);
            let channel = local.clone().find_map(|(_, _, channel)| channel.as_ref().ok()).cloned();
            let error = || match local.next() {
                Some((_, member, Err(error))) => anyhow::anyhow!("{member}: {error:#}"),
                Some(_) | None => anyhow::anyhow!("{region} has no member"),
            };
            channel.ok_or_else(error)
        };
        let regions = regions.iter().map(|region| (region.clone(), pick(region))).collect();
        Connections { regions, members }
    }

    pub(super) async fn check_all(&self) -> Vec<Check> {
        let first = self.regions.first().map(|(region, _)| region.clone()).unwrap_or_default();
        let last = self.regions.last().map(|(region, _)| region.clone()).unwrap_or_default();
        let mut checks = vec![run_check("keys without values", &first, self.keys_only()).await];
        for (i, (region, _)) in self.regions.iter().enumerate() {
            checks.push(run_check("write and read", region, self.write_and_read(i)).await);
        }
        checks.push(run_check("lock", &last, self.lock()).await);
        checks.push(run_check("lease", &last, self.lease()).await);
        checks.push(run_check("watch", &last, self.watch()).await);
        // Best effort: leftover keys are harmless.
        let _ = timeout(CHECK_TIMEOUT, self.clean_up()).await;
        checks
    }

    /// Checks that the leader reports the witness as connected, since a witness serves no clients.
    pub(super) async fn check_witness(&self, state: &State) -> Option<Check> {
        let witness = state.plan.members.iter().find(|m| m.role == Role::Witness)?;
        Some(run_check("witness", &witness.region, self.wait_connected(&witness.name)).await)
    }

    async fn wait_connected(&self, member: &str) -> anyhow::Result<String> {
        let mut client = RegionsClient::new(self.first()?);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            let resp = client.show(RegionsShowRequest {}).await?.into_inner();
            let info = resp.members.iter().find(|info| info.name == member);
            let info = info.with_context(|| format!("{member} is not a member"))?;
            if info.connected || info.id == resp.leader {
                return Ok(format!("{member} is connected, {} entries behind", info.lag));
            }
            ensure!(Instant::now() < deadline, "{member} is not connected");
            sleep(POLL_INTERVAL).await;
        }
    }

    fn channel(&self, i: usize) -> anyhow::Result<Channel> {
        match &self.regions.get(i).context("there is no region")?.1 {
            Ok(channel) => Ok(channel.clone()),
            Err(error) => bail!("{error:#}"),
        }
    }

    fn first(&self) -> anyhow::Result<Channel> {
        self.channel(0)
    }

    /// Returns the channel of the lowest-priority region, usually the most remote.
    fn last(&self) -> anyhow::Result<Channel> {
        self.channel(self.regions.len().saturating_sub(1))
    }

    /// Checks a keys-only range. Writes a key first, so that there is a value to omit.
    async fn keys_only(&self) -> anyhow::Result<String> {
        let mut client = KvClient::new(self.first()?);
        let (key, value) = (Bytes::from(REGISTRY_KEY), Bytes::from("left out"));
        client.put(PutRequest { key: key.clone(), value, ..PutRequest::default() }).await?;
        let request = RangeRequest { keys_only: true, ..prefix(REGISTRY) };
        let kvs = client.range(request).await?.into_inner().kvs;
        ensure!(kvs.iter().any(|kv| kv.key == key), "{REGISTRY_KEY} is missing");
        ensure!(kvs.iter().all(|kv| kv.value.is_empty()), "keys-only range returned values");
        Ok(format!("{} keys under {REGISTRY}, excluding the test key", kvs.len() - 1))
    }

    /// Writes in one region and reads in all. The reads are linearizable, so each must see the
    /// write.
    async fn write_and_read(&self, i: usize) -> anyhow::Result<String> {
        let (key, value) = (test_key(&format!("region-{i}")), Bytes::from(i.to_string()));
        let start = Instant::now();
        let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        KvClient::new(self.channel(i)?).put(put).await.context("write")?;
        let write = start.elapsed();
        let mut read = Duration::ZERO;
        for (reader, (region, _)) in self.regions.iter().enumerate() {
            let start = Instant::now();
            let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            let response = KvClient::new(self.channel(reader)?).range(request).await;
            let response = response.with_context(|| format!("read through {region}"))?.into_inner();
            let actual = response.kvs.first().map(|kv| &kv.value);
            ensure!(actual == Some(&value), "stale read in {region}");
            if reader == i {
                read = start.elapsed();
            }
        }
        let (write, read) = (write.as_millis(), read.as_millis());
        Ok(format!("written in {write} ms, read in {read} ms, visible in every region"))
    }

    async fn lock(&self) -> anyhow::Result<String> {
        let mut client = LockClient::new(self.last()?);
        let lease = self.grant().await?;
        let request = LockRequest { name: test_key("lock"), lease };
        let key = client.lock(request).await?.into_inner().key;
        client.unlock(UnlockRequest { key: key.clone() }).await?;
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let count = KvClient::new(self.first()?).range(request).await?.into_inner().count;
        ensure!(count == 0, "the lock is still held");
        self.revoke(lease).await?;
        Ok("acquired and released".to_owned())
    }

    async fn lease(&self) -> anyhow::Result<String> {
        let id = self.grant().await?;
        let (key, value) = (test_key("lease"), Bytes::from("held"));
        let put = PutRequest { key: key.clone(), value, lease: id, ..PutRequest::default() };
        let mut kv = KvClient::new(self.last()?);
        kv.put(put).await?;
        let mut client = LeaseClient::new(self.last()?);
        // Keep the stream open after the request, as real clients do.
        let requests = once(LeaseKeepAliveRequest { id }).chain(tokio_stream::pending());
        let resp = client.lease_keep_alive(requests).await?.into_inner().message().await?;
        let ttl = resp.map_or(0, |resp| resp.ttl);
        ensure!(ttl == LEASE_TTL_SECS, "kept alive for {ttl} s instead of {LEASE_TTL_SECS} s");
        self.revoke(id).await?;
        let request = RangeRequest { key, ..RangeRequest::default() };
        let count = kv.range(request).await?.into_inner().count;
        ensure!(count == 0, "key still exists after lease revocation");
        Ok("granted, kept alive, revoked; key deleted".to_owned())
    }

    async fn grant(&self) -> anyhow::Result<i64> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL_SECS, id: 0 };
        Ok(LeaseClient::new(self.last()?).lease_grant(request).await?.into_inner().id)
    }

    async fn revoke(&self, id: i64) -> anyhow::Result<()> {
        LeaseClient::new(self.last()?).lease_revoke(LeaseRevokeRequest { id }).await?;
        Ok(())
    }

    /// Watches in the last region for a write made in the first.
    async fn watch(&self) -> anyhow::Result<String> {
        let (key, value) = (test_key("watch"), Bytes::from("seen"));
        let create = WatchCreateRequest { key: key.clone(), ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = iter([request]).chain(tokio_stream::pending());
        let mut stream = WatchClient::new(self.last()?).watch(requests).await?.into_inner();
        let created = stream.message().await?.context("watch stream closed")?;
        ensure!(created.created, "the watch was not created: {}", created.cancel_reason);
        let start = Instant::now();
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        KvClient::new(self.first()?).put(put).await?;
        loop {
            let response = stream.message().await?.context("watch stream closed")?;
            ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
            let mut values = response.events.iter().filter_map(|event| event.kv.as_ref());
            if values.any(|kv| kv.value == value) {
                let (elapsed, from) = (start.elapsed().as_millis(), &self.regions[0].0);
                return Ok(format!("write in {from} observed after {elapsed} ms"));
            }
        }
    }

    async fn clean_up(&self) -> anyhow::Result<()> {
        let mut client = KvClient::new(self.first()?);
        let RangeRequest { key, range_end, .. } = prefix(TEST_PREFIX);
        client.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        // Delete only this key: the prefix is shared with Kubernetes.
        let key = Bytes::from(REGISTRY_KEY);
        client.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
        Ok(())
    }

    /// Returns each member's self-reported status.
    pub(super) async fn statuses(&self) -> Vec<MemberStatus> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        loop {
            let statuses = self.poll_statuses().await;
            // Retry, because there is briefly no leader during an election.
            if statuses.iter().any(|status| status.is_leader) || Instant::now() >= deadline {
                return statuses;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_statuses(&self) -> Vec<MemberStatus> {
        let requests = self.members.iter().map(|(region, member, channel)| async move {
            let resp = match channel {
                Ok(channel) => {
                    let mut client = MaintenanceClient::new(channel.clone());
                    let resp = timeout(CHECK_TIMEOUT, client.status(StatusRequest {})).await;
                    resp.ok().and_then(Result::ok).map(tonic::Response::into_inner)
                }
                Err(_) => None,
            };
            let header = resp.as_ref().and_then(|resp| resp.header.as_ref());
            let id = header.map(|header| header.member_id);
            MemberStatus {
                region: region.clone(),
                member: member.clone(),
                is_leader: id.is_some() && id == resp.as_ref().map(|resp| resp.leader),
                revision: header.map(|header| header.revision),
                lag: None,
                version: resp.map(|resp| resp.version).unwrap_or_default(),
            }
        });
        let mut statuses = join_all(requests).await;
        let newest = statuses.iter().filter_map(|status| status.revision).max();
        for status in &mut statuses {
            status.lag = newest.zip(status.revision).map(|(newest, rev)| newest - rev);
        }
        statuses
    }
}

async fn run_check(
    check: &'static str,
    region: &str,
    work: impl Future<Output = anyhow::Result<String>>,
) -> Check {
    let result = timeout(CHECK_TIMEOUT, work).await;
    let result = result.unwrap_or_else(|_| bail!("timed out after {CHECK_TIMEOUT:?}"));
    Check { check, region: region.to_owned(), outcome: result.into() }
}

fn test_key(name: &str) -> Bytes {
    Bytes::from(format!("{TEST_PREFIX}{name}"))
}

/// Returns a range request for a prefix, which must not end in 0xff.
fn prefix(start: &str) -> RangeRequest {
    let mut end = start.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    let (key, range_end) = (Bytes::copy_from_slice(start.as_bytes()), Bytes::from(end));
    RangeRequest { key, range_end, ..RangeRequest::default() }
}
