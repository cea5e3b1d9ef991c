//! Listeners of the WAN emulator: regional proxies and relays.

use std::{fmt, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::{
    World,
    connect_request::{self, Connect, Refusal},
    fault::Spot,
    handshake::{Opened, Way},
    topology::{Region, Relay, Seat, Topology},
};

/// Timeout for reading the CONNECT request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after `accept` fails, typically for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The role of a listening port.
#[derive(Clone, Debug)]
pub(super) enum Door {
    Proxy { region: String },
    Relay { region: String, member: String, port: u16 },
}

impl fmt::Display for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Door::Proxy { region } => write!(f, "proxy of {region}"),
            Door::Relay { region, member, .. } => write!(f, "relay of {region} to {member}"),
        }
    }
}

impl Topology {
    /// Returns all listeners with their addresses.
    pub(super) fn doors(&self) -> Vec<(SocketAddr, Door)> {
        let proxy = |it: &Region| (it.proxy, Door::Proxy { region: it.name.clone() });
        let relay = |it: &Relay| {
            let (region, member) = (it.region.clone(), it.member.clone());
            (it.listen, Door::Relay { region, member, port: it.port })
        };
        self.regions.iter().map(proxy).chain(self.relays.iter().map(relay)).collect()
    }
}

/// Serves `listener` until its address is removed from the topology.
pub(super) async fn serve(listener: TcpListener, at: SocketAddr, world: Arc<World>) {
    let mut topology = world.topology.subscribe();
    loop {
        let doors = topology.borrow_and_update().doors();
        let Some((_, door)) = doors.into_iter().find(|(known, _)| *known == at) else { return };
        tokio::select! {
            () = let_in(&listener, &door, &world) => return,
            _ = topology.changed() => {}
        }
    }
}

/// Accepts connections. Never returns in practice.
async fn let_in(listener: &TcpListener, door: &Door, world: &Arc<World>) {
    loop {
        let permit = world.connections.clone().acquire_owned().await;
        let Ok(permit) = permit else { return };
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (door, world) = (door.clone(), world.clone());
        tokio::spawn(async move {
            // On error, the client has either disconnected or will see the connection close.
            let _ = door.enter(stream, &world).await;
            drop(permit);
        });
    }
}

impl Door {
    async fn enter(self, mut stream: TcpStream, world: &World) -> io::Result<()> {
        stream.set_nodelay(true)?;
        match self {
            Door::Proxy { region } => proxy(&region, stream, world).await,
            Door::Relay { region, member, port } => {
                let topology = world.topology();
                let Some(seat) = topology.member(&member) else { return Ok(()) };
                let from = Spot { region, zone: None, member: None };
                let way = way(from, seat, port);
                let mut early = BytesMut::new();
                match way.open(world, &mut stream, &mut early).await {
                    Opened::Open(target) => way.carry(world, stream, target, early).await,
                    // A reset is the closest match to a refusal once the client is accepted.
                    Opened::Refused(_) => stream.set_zero_linger()?,
                    Opened::Left => {}
                }
                Ok(())
            }
        }
    }
}

async fn proxy(region: &str, mut stream: TcpStream, world: &World) -> io::Result<()> {
    let Ok(Some((connect, early))) =
        timeout(HEAD_TIMEOUT, connect_request::read(&mut stream)).await
    else {
        return Ok(());
    };
    let mut early = BytesMut::from(early);
    let opened = match connect.and_then(|connect| find(region, &connect, world)) {
        Err(refusal) => return refuse(stream, &refusal).await,
        Ok(way) => (way.open(world, &mut stream, &mut early).await, way),
    };
    match opened {
        (Opened::Open(target), way) => {
            stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await?;
            way.carry(world, stream, target, early).await;
            Ok(())
        }
        (Opened::Refused(refusal), _) => refuse(stream, &refusal).await,
        (Opened::Left, _) => Ok(()),
    }
}

async fn refuse(mut stream: TcpStream, refusal: &Refusal) -> io::Result<()> {
    stream.write_all(refusal.response().as_bytes()).await?;
    stream.shutdown().await
}

/// Resolves a CONNECT request to a route from the client to the target member.
fn find(region: &str, connect: &Connect, world: &World) -> Result<Way, Refusal> {
    let nobody = || Refusal::gateway("dns_error", format!("{}: no such member", connect.host));
    let topology = world.topology();
    let target = topology.resolve(&connect.host).ok_or_else(nobody)?;
    let from = match &connect.user {
        None => Spot { region: region.to_owned(), zone: None, member: None },
        Some(name) => {
            let own = topology.member(name).filter(|seat| seat.region == region);
            let stranger = || {
                let text = format!("{name} is not a member in {region}");
                Refusal::new("407 Proxy Authentication Required", text)
            };
            spot(own.ok_or_else(stranger)?)
        }
    };
    Ok(way(from, target, connect.port))
}

fn way(from: Spot, target: &Seat, port: u16) -> Way {
    Way { from, to: spot(target), host: target.host.clone(), port }
}

fn spot(seat: &Seat) -> Spot {
    Spot {
        region: seat.region.clone(),
        zone: Some(seat.zone.clone()),
        member: Some(seat.name.clone()),
    }
}
