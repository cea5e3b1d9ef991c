//! `orrery wan`: a single-process emulator of the network between regions.
//!
//! Each region has an HTTP proxy. A process in region A connects through A's proxy to
//! `NAME.B.CLUSTER.test`, a name that only the proxies resolve. The proxy therefore knows both
//! regions, and delays bytes by half their round-trip time. Clients that cannot use a proxy connect
//! to a relay: one port per region and member. The topology is read from a file, and faults are
//! injected over a control socket.

pub(crate) mod control;
pub(crate) mod fault;
pub(crate) mod matrix;
pub(crate) mod topology;

mod connect_request;
mod handshake;
mod listener;
mod loss;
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
    fault::{Faults, Link, Locality},
    listener::Listener,
    matrix::Matrix,
    topology::Topology,
};
use orrery_cli::{Invocation, parse};
use orrery_input::small_file::read_text;
use orrery_net::remove_stale_socket;

/// Maximum concurrent connections. Also bounds memory, since each connection buffers in two pipes.
/// 15 members in 5 regions need a quarter of this.
const CONNECTIONS_MAX: usize = 4096;

/// Emulate the network between regions on this machine.
///
/// Regions and members are defined in a JSON topology file, which `orrery up` generates.
#[derive(Debug, Parser)]
#[command(name = "orrery wan")]
struct Arguments {
    /// Topology file: regions, members, relays and round-trip times.
    #[arg(long, value_name = "FILE")]
    topology: PathBuf,

    /// Override the round-trip times: {"names": [...], "milliseconds": [[...]]}.
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,
}

/// The WAN emulator's state: the topology and the active faults.
#[derive(Debug)]
pub(crate) struct Emulator {
    topology: watch::Sender<Arc<Topology>>,
    pub(crate) faults: Faults,
    connections: Arc<Semaphore>,
}

/// Runs the command. The first argument is `wan`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args: Arguments = match parse(args).map_err(|err| anyhow!("wan: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    let topology = read(&args).context("wan")?;
    // Each connection uses 5 file descriptors.
    orrery_cli::raise_fd_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    runtime.block_on(serve(topology)).context("wan")?;
    Ok(ExitCode::SUCCESS)
}

fn read(args: &Arguments) -> anyhow::Result<Topology> {
    let path = &args.topology;
    let context = || path.display().to_string();
    let text = read_text(path).with_context(context)?;
    let mut topology: Topology = serde_json::from_str(&text).with_context(context)?;
    if let Some(path) = &args.matrix {
        let context = || path.display().to_string();
        let text = read_text(path).with_context(context)?;
        topology.matrix = Matrix::parse(&text).with_context(context)?;
    }
    topology.check().with_context(context)?;
    // The socket path is relative to the topology file, not the working directory.
    let dir = path.parent().unwrap_or(Path::new("")).to_owned();
    topology.control = dir.join(&topology.control);
    Ok(topology)
}

async fn serve(topology: Topology) -> anyhow::Result<()> {
    let mut stop = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let wan = Emulator::new(topology);
    let (control, topology) = (wan.listen().await?, wan.topology());
    let fields = Map::from_iter([
        ("regions".to_owned(), Value::from(topology.regions.len())),
        ("members".to_owned(), Value::from(topology.members.len())),
        ("control".to_owned(), Value::from(topology.control.display().to_string())),
    ]);
    orrery_telemetry::log_always("info", "WAN emulator started", &fields);
    tokio::select! {
        _ = stop.recv() => (),
        _ = interrupt.recv() => (),
        () = control::serve(control, wan.clone()) => bail!("control socket closed"),
    }
    let _ = std::fs::remove_file(&topology.control);
    Ok(())
}

impl Emulator {
    pub(crate) fn new(topology: Topology) -> Arc<Emulator> {
        Arc::new(Emulator {
            topology: watch::Sender::new(Arc::new(topology)),
            faults: Faults::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        })
    }

    /// Returns the current topology.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        self.topology.borrow().clone()
    }

    /// Binds all listeners and starts the proxies and relays. Returns the control socket.
    pub(crate) async fn listen(self: &Arc<Emulator>) -> anyhow::Result<UnixListener> {
        let topology = self.topology();
        remove_stale_socket(&topology.control).await?;
        let listeners = bind(&topology, &[])?;
        let control = UnixListener::bind(&topology.control)
            .with_context(|| format!("{}: cannot listen", topology.control.display()))?;
        self.serve(listeners);
        Ok(control)
    }

    /// Replaces the topology. Open connections are kept, even to removed members, and the control
    /// socket does not move.
    ///
    /// # Errors
    /// Fails without changing anything if the topology is invalid or a new listener cannot be
    /// bound.
    pub(crate) fn load(self: &Arc<Emulator>, topology: Topology) -> anyhow::Result<()> {
        topology.check()?;
        let before = self.topology();
        let listeners = bind(&topology, &before.listeners())?;
        self.topology
            .send_replace(Arc::new(Topology { control: before.control.clone(), ..topology }));
        self.serve(listeners);
        Ok(())
    }

    fn serve(self: &Arc<Emulator>, listeners: Vec<(SocketAddr, TcpListener)>) {
        for (addr, listener) in listeners {
            tokio::spawn(listener::serve(listener, addr, self.clone()));
        }
    }

    /// Returns the one-way link between two localities.
    fn link(&self, from: &Locality, to: &Locality) -> Link {
        let round_trip = self.topology.borrow().matrix.round_trip(&from.region, &to.region);
        // A validated topology has every pair. A region removed since then gets no delay.
        let one_way = round_trip.unwrap_or_default() / 2;
        self.faults.link(from.clone(), to.clone(), one_way)
    }
}

/// Binds the listeners that are not in `bound`.
fn bind(
    topology: &Topology,
    bound: &[(SocketAddr, Listener)],
) -> anyhow::Result<Vec<(SocketAddr, TcpListener)>> {
    let mut listeners = Vec::new();
    for (addr, kind) in topology.listeners() {
        if bound.iter().any(|(other, _)| *other == addr) {
            continue;
        }
        let listen = || {
            let listener = std::net::TcpListener::bind(addr)?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let listener = listen().with_context(|| format!("{kind} at {addr}: cannot listen"))?;
        listeners.push((addr, listener));
    }
    Ok(listeners)
}
