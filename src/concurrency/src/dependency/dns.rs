//! Lookups through the operating system's resolver, with at most one thread per name.
//!
//! tokio's lookups take a thread of the blocking pool per attempt, and keep it after a timeout.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
};

use super::{Dependency, Kind, single_flight::SingleFlight};
use orrery_proto::diagnosis::FailureCause;

static FORWARD: SingleFlight<Result<Vec<SocketAddr>, Arc<io::Error>>> = SingleFlight::new("dns");
static REVERSE: SingleFlight<Option<String>> = SingleFlight::new("dns-reverse");

/// Returns the addresses of `host`, which may be an IP address. Has no timeout of its own.
///
/// # Errors
/// Fails if the name cannot be resolved, or too many other lookups are pending.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let dependency = Dependency::new(Kind::Dns, format!("the DNS lookup of {host}"));
    let target = (host.to_owned(), 0);
    let lookup = move || target.to_socket_addrs().map(Vec::from_iter).map_err(Arc::new);
    let result = FORWARD.run(dependency, lookup).await?;
    let mut addresses = result.map_err(|error| FailureCause::Name.error(error.kind(), error))?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Returns the name of `address`, or `None` if the lookup fails.
pub async fn lookup_addr(address: IpAddr) -> Option<String> {
    let dependency = Dependency::new(Kind::Dns, format!("the reverse DNS lookup of {address}"));
    REVERSE.run(dependency, move || dns_lookup::lookup_addr(&address).ok()).await.ok()?
}
