//! Listeners of the WAN emulator: regional proxies and relays.

use std::{fmt, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::{
    Emulator,
    connect_request::{self, Connect, ProxyError},
    fault::Locality,
    handshake::{DialResult, Route},
    topology::{Member, Region, Relay, Topology},
};

/// Timeout for reading the CONNECT request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after `accept` fails, typically for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The role of a listening port.
#[derive(Clone, Debug)]
pub(super) enum Listener {
    Proxy { region: String },
    Relay { region: String, member: String, port: u16 },
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Listener::Proxy { region } => write!(f, "proxy of {region}"),
            Listener::Relay { region, member, .. } => write!(f, "relay of {region} to {member}"),
        }
    }
}

impl Topology {
    /// Returns all listeners with their addresses.
    pub(super) fn listeners(&self) -> Vec<(SocketAddr, Listener)> {
        let proxy = |r: &Region| (r.proxy, Listener::Proxy { region: r.name.clone() });
        let relay = |r: &Relay| {
            let (region, member) = (r.region.clone(), r.member.clone());
            (r.listen, Listener::Relay { region, member, port: r.port })
        };
        self.regions.iter().map(proxy).chain(self.relays.iter().map(relay)).collect()
    }
}

/// Serves `listener` until its address is removed from the topology.
pub(super) async fn serve(listener: TcpListener, addr: SocketAddr, wan: Arc<Emulator>) {
    let mut topology = wan.topology.subscribe();
    loop {
        let listeners = topology.borrow_and_update().listeners();
        let Some((_, kind)) = listeners.into_iter().find(|(other, _)| *other == addr) else {
            return;
        };
        tokio::select! {
            () = accept_loop(&listener, &kind, &wan) => return,
            _ = topology.changed() => {}
        }
    }
}

/// Accepts connections. Never returns in practice.
async fn accept_loop(listener: &TcpListener, kind: &Listener, wan: &Arc<Emulator>) {
    while let Ok(permit) = wan.connections.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let (kind, wan) = (kind.clone(), wan.clone());
        tokio::spawn(async move {
            // On error, the client has either disconnected or will see the connection close.
            let _ = kind.handle(stream, &wan).await;
            drop(permit);
        });
    }
}

impl Listener {
    async fn handle(self, mut stream: TcpStream, wan: &Emulator) -> io::Result<()> {
        stream.set_nodelay(true)?;
        match self {
            Listener::Proxy { region } => proxy(&region, stream, wan).await,
            Listener::Relay { region, member, port } => {
                let topology = wan.topology();
                let Some(target) = topology.member(&member) else { return Ok(()) };
                let from = Locality { region, zone: None, member: None };
                let route = new_route(from, target, port);
                let mut early = BytesMut::new();
                match route.open(wan, &mut stream, &mut early).await {
                    DialResult::Connected(target) => {
                        route.forward(wan, stream, target, early).await
                    }
                    // A reset is the closest match to a refusal once the client is accepted.
                    DialResult::Failed(_) => stream.set_zero_linger()?,
                    DialResult::ClientClosed => {}
                }
                Ok(())
            }
        }
    }
}

async fn proxy(region: &str, mut stream: TcpStream, wan: &Emulator) -> io::Result<()> {
    let head = timeout(HEAD_TIMEOUT, connect_request::read(&mut stream)).await;
    let Ok(Some((connect, early))) = head else { return Ok(()) };
    let mut early = BytesMut::from(early);
    let route = match connect.and_then(|connect| resolve(region, &connect, wan)) {
        Err(err) => return reject(stream, &err).await,
        Ok(route) => route,
    };
    match route.open(wan, &mut stream, &mut early).await {
        DialResult::Connected(target) => {
            stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await?;
            route.forward(wan, stream, target, early).await;
            Ok(())
        }
        DialResult::Failed(err) => reject(stream, &err).await,
        DialResult::ClientClosed => Ok(()),
    }
}

async fn reject(mut stream: TcpStream, err: &ProxyError) -> io::Result<()> {
    stream.write_all(err.response().as_bytes()).await?;
    stream.shutdown().await
}

/// Resolves a CONNECT request to a route from the client to the target member.
fn resolve(region: &str, connect: &Connect, wan: &Emulator) -> Result<Route, ProxyError> {
    let unknown_host =
        || ProxyError::bad_gateway("dns_error", format!("{}: no such member", connect.host));
    let topology = wan.topology();
    let target = topology.resolve(&connect.host).ok_or_else(unknown_host)?;
    let from = match &connect.user {
        None => Locality { region: region.to_owned(), zone: None, member: None },
        Some(name) => {
            let source = topology.member(name).filter(|m| m.region == region);
            let unknown_user = || {
                let text = format!("{name} is not a member in {region}");
                ProxyError::new("407 Proxy Authentication Required", text)
            };
            locality(source.ok_or_else(unknown_user)?)
        }
    };
    Ok(new_route(from, target, connect.port))
}

fn new_route(from: Locality, target: &Member, port: u16) -> Route {
    Route { from, to: locality(target), host: target.host.clone(), port }
}

fn locality(member: &Member) -> Locality {
    Locality {
        region: member.region.clone(),
        zone: Some(member.zone.clone()),
        member: Some(member.name.clone()),
    }
}
