//! `orrery wan`: the network between regions, played by one process on one machine.
//!
//! Each region has an HTTP proxy. A process in region A reaches a member in region B by the name
//! `NAME.B.CLUSTER.test`, which only proxies know, through A's proxy; so the proxy knows source and
//! target, and delays bytes by half the round trip between them. What cannot use a proxy connects
//! to a relay instead: one port for each region and member. A file names all of them; a socket
//! takes faults.

pub(crate) mod control;
pub(crate) mod fault;
pub(crate) mod matrix;
pub(crate) mod topology;

mod connect_request;
mod handshake;
mod listener;
mod pipe;
mod timer;

#[cfg(test)]
mod tests;

use std::{
    ffi::OsString,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context, anyhow, bail};
use clap::Parser;
use serde_json::{Map, Value};
use tokio::{
    net::{TcpListener, UnixListener},
    signal::unix::{SignalKind, signal},
    sync::{Semaphore, watch},
};

use self::{
    fault::{Faults, Link, Spot},
    listener::Door,
    matrix::Matrix,
    topology::Topology,
};
use base::{
    network::remove_left_over,
    telemetry,
    tool::{Parsed, parse},
};

/// Connections carried at a time. Each may hold two pipes' worth of bytes in flight, so this also
/// bounds the memory; fifteen members in five regions need a quarter of it.
const CONNECTIONS_MAX: usize = 4096;

/// Play the network between regions on this machine.
///
/// A file (JSON) says which regions and members there are; `orrery up` writes one.
#[derive(Debug, Parser)]
#[command(name = "orrery wan")]
struct Arguments {
    /// What there is and where: regions, members, relays, round trips.
    #[arg(long, value_name = "FILE")]
    topology: PathBuf,

    /// Round trips to use instead: {"names": [...], "milliseconds": [[...]]}.
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,
}

/// All regions and members, and what is wrong between them.
#[derive(Debug)]
pub(crate) struct World {
    topology: watch::Sender<Arc<Topology>>,
    pub(crate) faults: Faults,
    connections: Arc<Semaphore>,
}

/// `arguments` begin with the word `wan`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let arguments: Arguments =
        match parse(arguments).map_err(|it| anyhow!("wan: {}", it.message))? {
            Parsed::Print(text) => return Ok(base::tool::print(&text)),
            Parsed::Run(arguments) => arguments,
        };
    let topology = read(&arguments).context("wan")?;
    // Each connection takes five of them.
    base::tool::allow_files();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    runtime.block_on(serve(topology)).context("wan")?;
    Ok(ExitCode::SUCCESS)
}

fn read(arguments: &Arguments) -> anyhow::Result<Topology> {
    let path = &arguments.topology;
    let about = || path.display().to_string();
    let text = text(path).with_context(about)?;
    let mut topology: Topology = serde_json::from_str(&text).with_context(about)?;
    if let Some(path) = &arguments.matrix {
        let matrix = self::text(path).and_then(|text| Ok(Matrix::parse(&text)?));
        topology.matrix = matrix.with_context(|| path.display().to_string())?;
    }
    topology.check().with_context(about)?;
    // Next to the file, wherever the process was started.
    let folder = path.parent().unwrap_or(std::path::Path::new("")).to_owned();
    topology.control = folder.join(&topology.control);
    Ok(topology)
}

/// A file that people write, in whatever encoding their editor has saved it.
pub(crate) fn text(path: &Path) -> anyhow::Result<String> {
    Ok(base::small_file::read_text(path)?)
}

async fn serve(topology: Topology) -> anyhow::Result<()> {
    let (mut stop, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let world = World::new(topology);
    let (control, topology) = (world.listen().await?, world.topology());
    telemetry::say(
        "info",
        "playing the network between regions",
        &Map::from_iter([
            ("regions".to_owned(), Value::from(topology.regions.len())),
            ("members".to_owned(), Value::from(topology.members.len())),
            ("control".to_owned(), Value::from(topology.control.display().to_string())),
        ]),
    );
    tokio::select! {
        _ = stop.recv() => (),
        _ = interrupt.recv() => (),
        () = control::serve(control, world.clone()) => bail!("the control socket is gone"),
    }
    let _ = std::fs::remove_file(&topology.control);
    Ok(())
}

impl World {
    pub(crate) fn new(topology: Topology) -> Arc<World> {
        Arc::new(World {
            topology: watch::Sender::new(Arc::new(topology)),
            faults: Faults::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        })
    }

    /// As it is now.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        self.topology.borrow().clone()
    }

    /// Binds everything and serves proxies and relays; the control socket is returned.
    pub(crate) async fn listen(self: &Arc<World>) -> anyhow::Result<UnixListener> {
        let topology = self.topology();
        remove_left_over(&topology.control).await?;
        let listeners = bind(&topology, &[])?;
        let control = UnixListener::bind(&topology.control)
            .with_context(|| format!("{}: cannot listen", topology.control.display()))?;
        self.serve(listeners);
        Ok(control)
    }

    /// Goes on with another topology. Existing connections stay as they are, even to members that
    /// leave; the control socket stays where it is.
    ///
    /// # Errors
    /// It is invalid, or a new proxy or relay cannot listen; nothing has changed then.
    pub(crate) fn load(self: &Arc<World>, topology: Topology) -> anyhow::Result<()> {
        topology.check()?;
        let before = self.topology();
        let listeners = bind(&topology, &before.doors())?;
        self.topology
            .send_replace(Arc::new(Topology { control: before.control.clone(), ..topology }));
        self.serve(listeners);
        Ok(())
    }

    fn serve(self: &Arc<World>, listeners: Vec<(SocketAddr, TcpListener)>) {
        for (at, listener) in listeners {
            tokio::spawn(listener::serve(listener, at, self.clone()));
        }
    }

    /// The way from one spot to another.
    fn link(&self, from: &Spot, to: &Spot) -> Link {
        let round_trip = self.topology.borrow().matrix.round_trip(&from.region, &to.region);
        // A topology that was checked has every pair; a region that has left since counts as near.
        let one_way = round_trip.unwrap_or_default() / 2;
        self.faults.link(from.clone(), to.clone(), one_way)
    }
}

/// Listens at all doors that are not there yet.
fn bind(
    topology: &Topology,
    known: &[(SocketAddr, Door)],
) -> anyhow::Result<Vec<(SocketAddr, TcpListener)>> {
    let mut listeners = Vec::new();
    for (at, door) in topology.doors() {
        if known.iter().any(|(known, _)| *known == at) {
            continue;
        }
        let listen = || {
            let listener = std::net::TcpListener::bind(at)?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let listener = listen().with_context(|| format!("{door} at {at}: cannot listen"))?;
        listeners.push((at, listener));
    }
    Ok(listeners)
}
