//! Discovery of the initial cluster members through DNS SRV records or etcd's v3 discovery service.

mod dial;
mod members;
mod registry;
mod srv;

use anyhow::Context;
use hickory_resolver::TokioResolver;
use tracing::{info, warn};

use crate::{
    config::{Config, Discovery, Domain, Founding, Registry},
    membership::ids,
};
use registry::Meeting;

/// Discovers the initial cluster for a member without data. May wait indefinitely for the other
/// members.
pub(super) async fn complete(config: &mut Config) -> anyhow::Result<()> {
    let founding = match &config.discovery {
        Discovery::None => return Ok(()),
        Discovery::Srv(domain) => {
            let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
            of_domain(
                &resolver.context("failed to read the DNS resolver configuration")?,
                domain,
                config,
            )
            .await?
        }
        Discovery::Registry(registry) => of_registry(registry, config).await?,
    };
    founding.check(&config.name, &config.peers.advertise)?;
    config.founding = founding;
    Ok(())
}

/// Warns that discovery is skipped because the member already has data.
pub(super) fn ignore(config: &Config) {
    if let Discovery::Registry(_) = config.discovery {
        warn!("discovery token is ignored since cluster already initialized; valid logs are found");
    }
}

async fn of_domain(
    resolver: &TokioResolver,
    domain: &Domain,
    config: &Config,
) -> anyhow::Result<Founding> {
    let found = srv::members(resolver, domain, &config.name, &config.peers.advertise).await?;
    for member in &found {
        info!(node = member, "got bootstrap from DNS for etcd-server");
    }
    let Founding { state, token, .. } = config.founding.clone();
    let founding = Founding::parse(&found.join(","), state, token)?;
    if !founding.members.iter().any(|(name, _)| *name == config.name) {
        anyhow::bail!("cannot find local etcd member {:?} in SRV records", config.name);
    }
    Ok(founding)
}

async fn of_registry(registry: &Registry, config: &Config) -> anyhow::Result<Founding> {
    info!("Bootstrapping cluster using v3 discovery.");
    let own = &config.founding;
    let urls = own.members.iter().flat_map(|(_, urls)| urls).map(ToString::to_string);
    let id = ids::member_id(&urls.collect::<Vec<_>>(), &own.token, None);
    let joined = async { Meeting::new(registry, id, own.to_string())?.join().await }.await;
    let found =
        joined.map_err(|error| anyhow::anyhow!("failed to join discovery cluster ({error})"))?;
    let (state, token) = (own.state, own.token.clone());
    Founding::parse(&found, state, token).map_err(|_| {
        anyhow::anyhow!("failed to join discovery cluster (discovery: invalid peer URL)")
    })
}
