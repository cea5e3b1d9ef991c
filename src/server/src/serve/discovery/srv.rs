//! DNS SRV discovery: `_etcd-server-ssl._tcp` lists the TLS peers and `_etcd-server._tcp` the
//! plaintext peers.

use std::{collections::BTreeSet, net::IpAddr};

use hickory_resolver::{TokioResolver, net::NetError, proto::rr::RData};
use tracing::{info, warn};

use crate::config::{Domain, Location, Url};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot resolve {host}: {error}")]
    OwnAddress { host: String, error: NetError },
    #[error("error setting up initial cluster: {0}; {1}")]
    NoRecords(LookupError, LookupError),
}

/// Failure to find members under one of the two services.
#[derive(Debug, thiserror::Error)]
#[error("error querying DNS SRV records for _{service}: {reason}")]
pub(crate) struct LookupError {
    service: String,
    reason: String,
}

/// Peer URL schemes and their SRV service names.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-server-ssl"), ("http", "etcd-server")];

/// Returns the members in `--initial-cluster` syntax. The record that resolves to an advertised
/// address gets this member's name; the others are numbered until they publish theirs.
pub(crate) async fn members(
    resolver: &TokioResolver,
    domain: &Domain,
    name: &str,
    advertise: &[Url],
) -> Result<Vec<String>, Error> {
    let mut lookup =
        Lookup { resolver, name, own: resolve_own(resolver, advertise).await?, unnamed: 0 };
    let mut members = Vec::new();
    let mut errors = Vec::new();
    for (scheme, service) in SERVICES {
        let service = match domain.service_name.as_str() {
            "" => service.to_owned(),
            suffix => format!("{service}-{suffix}"),
        };
        let result = lookup.service(scheme, &service, &domain.name).await;
        let error = result.as_ref().err().cloned().unwrap_or_default();
        let found_cluster = result.as_ref().map(|peers| peers.join(",")).unwrap_or_default();
        info!(
            service_scheme = scheme,
            service_name = service,
            server_name = name,
            discovery_srv = domain.name,
            found_cluster,
            error,
            "get cluster for {service} SRV"
        );
        match result {
            Ok(peers) => members.extend(peers),
            Err(reason) => errors.push(LookupError { service, reason }),
        }
    }
    match <[LookupError; 2]>::try_from(errors) {
        Ok([encrypted, plain]) => Err(Error::NoRecords(encrypted, plain)),
        Err(_) => Ok(members),
    }
}

type Socket = (IpAddr, u16);

struct Lookup<'a> {
    resolver: &'a TokioResolver,
    name: &'a str,
    /// This member's advertised addresses, and whether each uses TLS.
    own: Vec<(Socket, bool)>,
    /// Members numbered so far.
    unnamed: usize,
}

impl Lookup<'_> {
    async fn service(
        &mut self,
        scheme: &str,
        service: &str,
        domain: &str,
    ) -> Result<Vec<String>, String> {
        let query = format!("_{service}._tcp.{domain}");
        let resp = self.resolver.srv_lookup(query).await.map_err(|error| error.to_string())?;
        let records = resp.answers().iter().filter_map(|record| match &record.data {
            RData::SRV(srv) => Some((srv.priority, srv.target.to_utf8(), srv.port)),
            _ => None,
        });
        let mut members = Vec::new();
        let mut last_error = "no records".to_owned();
        for (_, target, port) in records.collect::<BTreeSet<_>>() {
            match self.member(scheme, service, target.trim_end_matches('.'), port).await {
                Ok(member) => members.push(member),
                Err(reason) => {
                    warn!(error = reason, "failed to resolve during SRV discovery");
                    last_error = reason;
                }
            }
        }
        if members.is_empty() { Err(last_error) } else { Ok(members) }
    }

    async fn member(
        &mut self,
        scheme: &str,
        service: &str,
        host: &str,
        port: u16,
    ) -> Result<String, String> {
        let sockets = resolve(self.resolver, host, port).await.map_err(|err| err.to_string())?;
        let url = if host.contains(':') {
            format!("{scheme}://[{host}]:{port}")
        } else {
            format!("{scheme}://{host}:{port}")
        };
        let Some((_, tls)) = self.own.iter().find(|(own, _)| sockets.contains(own)) else {
            let name = self.unnamed;
            self.unnamed += 1;
            return Ok(format!("{name}={url}"));
        };
        if *tls != (scheme == "https") {
            let expected = if *tls { "https" } else { "http" };
            return Err(format!(
                "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer \
                 {expected}://{host}:{port}"
            ));
        }
        Ok(format!("{}={url}", self.name))
    }
}

async fn resolve_own(
    resolver: &TokioResolver,
    advertise: &[Url],
) -> Result<Vec<(Socket, bool)>, Error> {
    let mut own = Vec::new();
    for url in advertise {
        let Location::Tcp { host, port } = &url.location else { continue };
        let addrs = resolve(resolver, host, *port).await;
        let addrs = addrs.map_err(|error| Error::OwnAddress { host: host.clone(), error })?;
        own.extend(addrs.into_iter().map(|socket| (socket, url.tls)));
    }
    Ok(own)
}

async fn resolve(resolver: &TokioResolver, host: &str, port: u16) -> Result<Vec<Socket>, NetError> {
    let addrs = resolver.lookup_ip(host).await?;
    Ok(addrs.iter().map(|address| (address, port)).collect())
}

#[cfg(test)]
mod tests;
