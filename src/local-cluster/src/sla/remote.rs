//! Probes any cluster through given endpoints, and removes the keys afterwards.

use std::{str::FromStr, sync::Arc};

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{
    Arguments,
    keys::Keys,
    member::Member,
    probe::{Outcome, TIMEOUT},
    prober::{self, Endpoints},
    run::{History, Region},
    runner,
};
use orrery_cli::client::{Connection, rpc_failure};
use orrery_input::secrets::redact_url;
use orrery_proto::{
    care::{CareStatusRequest, care_client::CareClient},
    etcdserverpb::{DeleteRangeRequest, kv_client::KvClient},
};

/// A value of `--region`.
#[derive(Clone, Debug)]
pub(super) struct RegionEndpoints {
    name: String,
    endpoints: Vec<String>,
}

impl FromStr for RegionEndpoints {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, list) = text.split_once('=').unwrap_or_default();
        let endpoints = Vec::from_iter(list.split(',').map(|url| url.trim().to_owned()));
        match name.is_empty() || endpoints.iter().any(String::is_empty) {
            true => Err("expected NAME=ENDPOINT[,ENDPOINT...]"),
            false => Ok(RegionEndpoints { name: name.to_owned(), endpoints }),
        }
    }
}

/// # Errors
/// Fails before the run if no endpoint responds, they belong to different clusters, or the user
/// may not use the prefix.
pub(super) async fn probe(args: &Arguments) -> anyhow::Result<History> {
    let given = regions(args)?;
    let pools = given.iter().map(|region| connect(&args.connection, region));
    let pools = pools.collect::<anyhow::Result<Vec<_>>>()?;
    let members = Vec::from_iter(pools.iter().flat_map(|pool| pool.members()));
    let keys = Arc::new(Keys::unique(&args.prefix, pools.len()));
    // Deleting the empty range checks the permissions, and opens the connections.
    let checks = join_all(members.iter().map(|member| delete(member, &keys))).await;
    let urls = given.iter().flat_map(|region| &region.endpoints).map(|url| redact_url(url));
    let results = Vec::from_iter(urls.zip(&checks));
    let mut ids = results.iter().filter_map(|(url, it)| Some((url, it.as_ref().ok()?)));
    if let Some((first, id)) = ids.next()
        && let Some((other, _)) = ids.find(|(_, other)| *other != id)
    {
        bail!("{first} and {other} belong to different clusters; measure each in its own run");
    }
    let errors = results.iter().filter_map(|(url, it)| Some((url, it.as_ref().err()?)));
    let errors = Vec::from_iter(errors.map(|(url, error)| format!("{url}: {error}")));
    let Some(working) = checks.iter().position(Result::is_ok) else {
        bail!("cannot read and write under {}: {}", args.prefix, errors.join("; "));
    };
    errors.iter().for_each(|error| eprintln!("Warning: {error}"));
    let (is_orrery, server) = identify(members[working]).await;
    let named = given.into_iter().map(|it| Region { name: it.name, failover_priority: None });
    let mut history =
        runner::measure(named.collect(), &pools, args.plan(is_orrery)?, &keys).await?;
    history.run.server = server;
    // The requests are valid, so a denial is the cluster's failure.
    for probe in history.probes.iter_mut().filter(|probe| probe.outcome == Outcome::Excluded) {
        probe.outcome = Outcome::Failed;
    }
    for member in members.iter().cycle().skip(working).take(members.len()) {
        if delete(member, &keys).await.is_ok() {
            return Ok(history);
        }
    }
    eprintln!("Warning: the keys under {} could not be deleted.", keys.range().0);
    Ok(history)
}

/// Without `--region`, each endpoint is a region of its own.
fn regions(args: &Arguments) -> anyhow::Result<Vec<RegionEndpoints>> {
    let own = |url: &str| RegionEndpoints { name: redact_url(url), endpoints: vec![url.into()] };
    let regions = match args.regions.is_empty() {
        true => args.connection.endpoints().into_iter().map(own).collect(),
        false => args.regions.clone(),
    };
    ensure!(!regions.is_empty(), "no endpoints available");
    for (at, RegionEndpoints { name, .. }) in regions.iter().enumerate() {
        ensure!(regions[..at].iter().all(|other| other.name != *name), "{name} is listed twice");
    }
    Ok(regions)
}

fn connect(connection: &Connection, region: &RegionEndpoints) -> anyhow::Result<Arc<Endpoints>> {
    let member = |url: &String| {
        connection.dial_lazily(url).and_then(|it| Ok(Member::new(it, connection.login()?)))
    };
    let members = region.endpoints.iter().map(member).collect::<Result<_, _>>();
    Ok(Arc::new(Endpoints::new(members.map_err(|failure| anyhow!(failure.message))?)))
}

/// Deletes the keys of this run, and returns the cluster's ID.
async fn delete(member: &Member, keys: &Keys) -> anyhow::Result<u64> {
    let call = member.call(|connection| async move {
        let (key, end) = keys.range();
        // Before the run, `prev_kv` makes the server check the read permission too.
        let prev_kv = keys.count() == 0;
        let request = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv };
        KvClient::new(connection).delete_range(request).await
    });
    let result = timeout(TIMEOUT, call).await.context("timed out")?;
    let response = result.map_err(|status| anyhow!(rpc_failure(status).message))?;
    Ok(response.header.unwrap_or_default().cluster_id)
}

/// Returns whether the server is known to be Orrery, and its name for the report.
async fn identify(member: &Member) -> (bool, String) {
    let call = member.call(|connection| async move {
        CareClient::new(connection).status(CareStatusRequest::default()).await
    });
    match timeout(TIMEOUT, call).await.map(|it| it.map_err(|status: Status| status.code())) {
        Ok(Ok(status)) => {
            let release = status.members.first().map_or("", |member| &member.release);
            (true, format!("Orrery {release}"))
        }
        Ok(Err(Code::PermissionDenied)) => (true, "Orrery".to_owned()),
        Ok(Err(Code::Unimplemented)) => {
            let version = prober::version(member).await.unwrap_or_default();
            (false, format!("etcd {version}").trim_end().to_owned())
        }
        Ok(Err(_)) | Err(_) => (false, "an unknown server".to_owned()),
    }
}
