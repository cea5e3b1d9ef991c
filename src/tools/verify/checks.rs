//! The checks of `orrery verify`, run with the built-in gRPC client.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_stream::{StreamExt, iter, once};
use tonic::transport::Channel;

use super::{Check, Standing};
use crate::{
    cluster_dir::{Output, State},
    up::plan::Role,
};
use base::proto::{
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
const PAUSE: Duration = Duration::from_millis(100);

/// Prefix of the test keys, which are deleted afterwards.
const OWN: &str = "orrery/verify/";

/// Prefix of Kubernetes' keys.
const REGISTRY: &str = "/registry";

/// A test key that matches no Kubernetes resource type. Also deleted afterwards.
const IN_REGISTRY: &str = "/registry/orrery/verify";

const LEASE_TTL_SECS: i64 = 60;

/// Connections to every member, with one selected per region.
pub(super) struct Connections {
    /// In priority order.
    regions: Vec<(String, anyhow::Result<Channel>)>,
    /// Region, name, connection.
    members: Vec<(String, String, anyhow::Result<Channel>)>,
}

impl Connections {
    pub(super) async fn open(output: &Output, state: &State) -> Connections {
        let regions = state.plan.serving_regions();
        let own = regions.iter().flat_map(|region| {
            let endpoints = state.endpoints(region).into_iter();
            endpoints.filter(move |endpoint| endpoint.member_region == *region)
        });
        let opening = own.map(|endpoint| async move {
            let channel = timeout(CHECK_TIMEOUT, output.connect(&endpoint.url)).await;
            let channel = channel.unwrap_or_else(|_| bail!("{}: timed out", endpoint.url));
            (endpoint.member_region, endpoint.member, channel)
        });
        let members = join_all(opening).await;
        let one_of = |region: &String| {
            let mut own = members.iter().filter(|(at, _, _)| at == region);
            let found = own.clone().find_map(|(_, _, channel)| channel.as_ref().ok()).cloned();
            let why = || match own.next() {
                Some((_, member, Err(error))) => anyhow::anyhow!("{member}: {error:#}"),
                Some(_) | None => anyhow::anyhow!("{region} has no member"),
            };
            found.ok_or_else(why)
        };
        let regions = regions.iter().map(|region| (region.clone(), one_of(region))).collect();
        Connections { regions, members }
    }

    pub(super) async fn check_all(&self) -> Vec<Check> {
        let first = self.regions.first().map(|(region, _)| region.clone()).unwrap_or_default();
        let last = self.regions.last().map(|(region, _)| region.clone()).unwrap_or_default();
        let mut checks = vec![done("keys without values", &first, self.keys_only()).await];
        for at in 0..self.regions.len() {
            let region = self.regions[at].0.clone();
            checks.push(done("write and read", &region, self.write_and_read(at)).await);
        }
        checks.push(done("lock", &last, self.lock()).await);
        checks.push(done("lease", &last, self.lease()).await);
        checks.push(done("watch", &last, self.watch()).await);
        // Best effort: leftover keys are harmless.
        let _ = timeout(CHECK_TIMEOUT, self.clean()).await;
        checks
    }

    /// Checks that the leader reports the witness as connected, since a witness serves no clients.
    pub(super) async fn check_witness(&self, state: &State) -> Option<Check> {
        let witness = state.plan.members.iter().find(|seat| seat.role == Role::Witness)?;
        Some(done("witness", &witness.region, self.hears_of(&witness.name)).await)
    }

    async fn hears_of(&self, member: &str) -> anyhow::Result<String> {
        let mut client = RegionsClient::new(self.first()?);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            let shown = client.show(RegionsShowRequest {}).await?.into_inner();
            let known = shown.members.iter().find(|known| known.name == member);
            let known = known.with_context(|| format!("{member} is not a member"))?;
            if known.connected || known.id == shown.leader {
                return Ok(format!("{member} is connected, {} entries behind", known.lag));
            }
            ensure!(Instant::now() < deadline, "{member} is not connected");
            sleep(PAUSE).await;
        }
    }

    fn channel(&self, at: usize) -> anyhow::Result<Channel> {
        match &self.regions.get(at).context("there is no region")?.1 {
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
        let (key, value) = (Bytes::from(IN_REGISTRY), Bytes::from("left out"));
        client.put(PutRequest { key: key.clone(), value, ..PutRequest::default() }).await?;
        let request = RangeRequest { keys_only: true, ..prefix(REGISTRY) };
        let kvs = client.range(request).await?.into_inner().kvs;
        ensure!(kvs.iter().any(|kv| kv.key == key), "{IN_REGISTRY} is missing");
        ensure!(kvs.iter().all(|kv| kv.value.is_empty()), "keys-only range returned values");
        Ok(format!("{} keys under {REGISTRY}, excluding the test key", kvs.len() - 1))
    }

    /// Writes in one region and reads in all. The reads are linearizable, so each must see the
    /// write.
    async fn write_and_read(&self, at: usize) -> anyhow::Result<String> {
        let (key, value) = (own(&format!("region-{at}")), Bytes::from(at.to_string()));
        let start = Instant::now();
        let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        KvClient::new(self.channel(at)?).put(put).await.context("write")?;
        let wrote = start.elapsed();
        let mut read = Duration::ZERO;
        for (reader, (region, _)) in self.regions.iter().enumerate() {
            let start = Instant::now();
            let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            let response = KvClient::new(self.channel(reader)?).range(request).await;
            let response = response.with_context(|| format!("read through {region}"))?.into_inner();
            let found = response.kvs.first().map(|kv| &kv.value);
            ensure!(found == Some(&value), "stale read in {region}");
            if reader == at {
                read = start.elapsed();
            }
        }
        let (wrote, read) = (wrote.as_millis(), read.as_millis());
        Ok(format!("written in {wrote} ms, read in {read} ms, visible in every region"))
    }

    async fn lock(&self) -> anyhow::Result<String> {
        let mut client = LockClient::new(self.last()?);
        let lease = self.grant().await?;
        let request = LockRequest { name: own("lock"), lease };
        let key = client.lock(request).await?.into_inner().key;
        client.unlock(UnlockRequest { key: key.clone() }).await?;
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let left = KvClient::new(self.first()?).range(request).await?.into_inner().count;
        ensure!(left == 0, "the lock is still held");
        self.revoke(lease).await?;
        Ok("acquired and released".to_owned())
    }

    async fn lease(&self) -> anyhow::Result<String> {
        let id = self.grant().await?;
        let (key, value) = (own("lease"), Bytes::from("held"));
        let put = PutRequest { key: key.clone(), value, lease: id, ..PutRequest::default() };
        let mut kv = KvClient::new(self.last()?);
        kv.put(put).await?;
        let mut client = LeaseClient::new(self.last()?);
        // Keep the stream open after the request, as real clients do.
        let requests = once(LeaseKeepAliveRequest { id }).chain(tokio_stream::pending());
        let answer = client.lease_keep_alive(requests).await?.into_inner().message().await?;
        let ttl = answer.map_or(0, |answer| answer.ttl);
        ensure!(ttl == LEASE_TTL_SECS, "kept alive for {ttl} s instead of {LEASE_TTL_SECS} s");
        self.revoke(id).await?;
        let request = RangeRequest { key, ..RangeRequest::default() };
        let left = kv.range(request).await?.into_inner().count;
        ensure!(left == 0, "key still exists after lease revocation");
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
        let (key, value) = (own("watch"), Bytes::from("seen"));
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
                let (took, from) = (start.elapsed().as_millis(), &self.regions[0].0);
                return Ok(format!("write in {from} observed after {took} ms"));
            }
        }
    }

    async fn clean(&self) -> anyhow::Result<()> {
        let mut client = KvClient::new(self.first()?);
        let RangeRequest { key, range_end, .. } = prefix(OWN);
        client.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        // Delete only this key: the prefix is shared with Kubernetes.
        let key = Bytes::from(IN_REGISTRY);
        client.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
        Ok(())
    }

    /// Returns each member's self-reported status.
    pub(super) async fn standings(&self) -> Vec<Standing> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        loop {
            let standings = self.look().await;
            // Retry, because there is briefly no leader during an election.
            if standings.iter().any(|standing| standing.is_leader) || Instant::now() >= deadline {
                return standings;
            }
            sleep(PAUSE).await;
        }
    }

    async fn look(&self) -> Vec<Standing> {
        let asking = self.members.iter().map(|(region, member, channel)| async move {
            let answer = match channel {
                Ok(channel) => {
                    let mut client = MaintenanceClient::new(channel.clone());
                    let answer = timeout(CHECK_TIMEOUT, client.status(StatusRequest {})).await;
                    answer.ok().and_then(Result::ok).map(tonic::Response::into_inner)
                }
                Err(_) => None,
            };
            let header = answer.as_ref().and_then(|answer| answer.header.as_ref());
            let id = header.map(|header| header.member_id);
            Standing {
                region: region.clone(),
                member: member.clone(),
                is_leader: id.is_some() && id == answer.as_ref().map(|answer| answer.leader),
                revision: header.map(|header| header.revision),
                lag: None,
                version: answer.map(|answer| answer.version).unwrap_or_default(),
            }
        });
        let mut standings = join_all(asking).await;
        let newest = standings.iter().filter_map(|standing| standing.revision).max();
        for standing in &mut standings {
            standing.lag = newest.zip(standing.revision).map(|(newest, own)| newest - own);
        }
        standings
    }
}

async fn done(
    check: &'static str,
    region: &str,
    work: impl Future<Output = anyhow::Result<String>>,
) -> Check {
    let result = timeout(CHECK_TIMEOUT, work).await;
    let result = result.unwrap_or_else(|_| bail!("timed out after {CHECK_TIMEOUT:?}"));
    Check { check, region: region.to_owned(), outcome: result.into() }
}

fn own(name: &str) -> Bytes {
    Bytes::from(format!("{OWN}{name}"))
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
