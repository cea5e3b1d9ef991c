//! Discovery of the initial cluster members through DNS SRV records or etcd's v3 discovery service.

mod dial;
mod members;
mod registry;
mod srv;

use anyhow::{Context, anyhow};
use hickory_resolver::TokioResolver;
use tracing::{info, warn};

use crate::config::{Config, Discovery, Domain, InitialCluster, Registry};
use orrery_tables::membership::ids;
use registry::DiscoveryClient;

/// Discovers the initial cluster for a member without data. May wait indefinitely for the other
/// members.
pub(super) async fn discover(config: &mut Config) -> anyhow::Result<()> {
    let initial = match &config.discovery {
        Discovery::None => return Ok(()),
        Discovery::Srv(domain) => {
            let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
            let resolver = resolver.context("failed to read the DNS resolver configuration")?;
            from_dns(&resolver, domain, config).await?
        }
        Discovery::Registry(registry) => from_registry(registry, config).await?,
    };
    initial.check(&config.name, &config.peers.advertise)?;
    config.initial = initial;
    Ok(())
}

/// Warns that discovery is skipped because the member already has data.
pub(super) fn warn_ignored(config: &Config) {
    if let Discovery::Registry(_) = config.discovery {
        warn!("discovery token is ignored since cluster already initialized; valid logs are found");
    }
}

async fn from_dns(
    resolver: &TokioResolver,
    domain: &Domain,
    config: &Config,
) -> anyhow::Result<InitialCluster> {
    let members = srv::members(resolver, domain, &config.name, &config.peers.advertise).await?;
    for member in &members {
        info!(node = member, "got bootstrap from DNS for etcd-server");
    }
    let InitialCluster { state, token, .. } = config.initial.clone();
    let initial = InitialCluster::parse(&members.join(","), state, token)?;
    if !initial.members.iter().any(|(name, _)| *name == config.name) {
        anyhow::bail!("cannot find local etcd member {:?} in SRV records", config.name);
    }
    Ok(initial)
}

async fn from_registry(registry: &Registry, config: &Config) -> anyhow::Result<InitialCluster> {
    info!("Bootstrapping cluster using v3 discovery.");
    let own = &config.initial;
    let urls = own.members.iter().flat_map(|(_, urls)| urls).map(ToString::to_string);
    let id = ids::member_id(&urls.collect::<Vec<_>>(), &own.token, None);
    let joined = async { DiscoveryClient::new(registry, id, own.to_string())?.join().await }.await;
    let members = joined.map_err(|error| anyhow!("failed to join discovery cluster ({error})"))?;
    let state = own.state;
    let token = own.token.clone();
    InitialCluster::parse(&members, state, token)
        .map_err(|_| anyhow!("failed to join discovery cluster (discovery: invalid peer URL)"))
}
