//! `Network` implementations on top of turmoil.

use std::io;

use futures::future::BoxFuture;
use orrery_net::{Address, Listener, Network, Stream};
use tokio::{
    io::{DuplexStream, copy_bidirectional, duplex},
    sync::{mpsc, oneshot},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use turmoil::net::{TcpListener, TcpStream};

/// Connects turmoil hosts directly, by host name.
pub(crate) struct SimNetwork;

impl Network for SimNetwork {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (host, port) = tcp(address)?;
            Ok(Box::new(TcpStream::connect((host, port)).await?) as Stream)
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (_, port) = tcp(address)?;
            let listener = TcpListener::bind(("0.0.0.0", port)).await?;
            Ok(Box::new(SimListener(listener)) as Box<dyn Listener>)
        })
    }
}

fn tcp(address: &Address) -> io::Result<(&str, u16)> {
    match address {
        Address::Tcp { host, port } => Ok((host, *port)),
        Address::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

struct SimListener(TcpListener);

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Ok(Box::new(self.0.accept().await?.0) as Stream) })
    }

    fn local_addr(&self) -> io::Result<Address> {
        let local = self.0.local_addr()?;
        Ok(Address::Tcp { host: local.ip().to_string(), port: local.port() })
    }
}

/// Size of the buffer between a member and its NIC, modelling a kernel socket buffer.
const SOCKET_BYTES: usize = 64 << 10;

/// Capacity of the command and accept queues. A member has 3 lanes to each of 2 peers.
const QUEUE_CAPACITY: usize = 64;

/// Member side of a simulated NIC. Each member has its own runtime, so it can be paused while its
/// NIC, a turmoil host, keeps running like a kernel.
pub(crate) struct Nic(mpsc::Sender<Command>);

/// Host side of a simulated NIC.
pub(crate) struct NicReceiver {
    rx: mpsc::Receiver<Command>,
    /// Cancelled when the member stops.
    shutdown: CancellationToken,
}

pub(crate) enum Command {
    Dial(String, u16, oneshot::Sender<io::Result<DuplexStream>>),
    Bind(u16, oneshot::Sender<io::Result<mpsc::Receiver<DuplexStream>>>),
}

impl Nic {
    /// Creates a NIC that operates until `shutdown` is cancelled.
    pub(crate) fn new(shutdown: CancellationToken) -> (Nic, NicReceiver) {
        let (sender, rx) = mpsc::channel(QUEUE_CAPACITY);
        (Nic(sender), NicReceiver { rx, shutdown })
    }

    async fn call<T>(
        &self,
        cmd: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Command,
    ) -> io::Result<T> {
        let (sender, reply) = oneshot::channel();
        self.0.send(cmd(sender)).await.map_err(io::Error::other)?;
        reply.await.map_err(io::Error::other)?
    }
}

impl Network for Nic {
    fn dial<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (host, port) = tcp(address)?;
            let stream = self.call(|reply| Command::Dial(host.to_owned(), port, reply)).await?;
            Ok(Box::new(stream) as Stream)
        })
    }

    fn bind<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (_, port) = tcp(address)?;
            let accepted = self.call(|reply| Command::Bind(port, reply)).await?;
            Ok(Box::new(NicListener { accepted, address: address.clone() }) as Box<dyn Listener>)
        })
    }
}

struct NicListener {
    accepted: mpsc::Receiver<DuplexStream>,
    address: Address,
}

impl Listener for NicListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async {
            let stream = self.accepted.recv().await;
            Ok(Box::new(stream.ok_or(io::ErrorKind::NotConnected)?) as Stream)
        })
    }

    fn local_addr(&self) -> io::Result<Address> {
        Ok(self.address.clone())
    }
}

/// Executes a member's NIC commands until the member stops, then closes all sockets.
///
/// Each task awaits shutdown itself, so tasks exit deterministically in spawn order rather than in
/// the order the member drops its connections.
pub(crate) async fn serve(NicReceiver { mut rx, shutdown }: NicReceiver) {
    let mut tasks = JoinSet::new();
    while let Some(Some(cmd)) = shutdown.run_until_cancelled(rx.recv()).await {
        let shutdown = shutdown.clone();
        tasks.spawn(async move {
            match cmd {
                Command::Dial(host, port, reply) => {
                    shutdown.run_until_cancelled(dial(host, port, reply)).await;
                }
                Command::Bind(port, reply) => accept(port, reply, shutdown).await,
            }
        });
        while tasks.try_join_next().is_some() {}
    }
    // Free the port for the next process.
    tasks.shutdown().await;
}

async fn dial(host: String, port: u16, reply: oneshot::Sender<io::Result<DuplexStream>>) {
    match TcpStream::connect((host, port)).await {
        Ok(stream) => {
            let (local, remote) = duplex(SOCKET_BYTES);
            if reply.send(Ok(remote)).is_ok() {
                relay(local, stream).await;
            }
        }
        Err(error) => drop(reply.send(Err(error))),
    }
}

async fn accept(
    port: u16,
    reply: oneshot::Sender<io::Result<mpsc::Receiver<DuplexStream>>>,
    shutdown: CancellationToken,
) {
    let listener = match TcpListener::bind(("0.0.0.0", port)).await {
        Ok(listener) => listener,
        Err(error) => return drop(reply.send(Err(error))),
    };
    let (sender, accepted) = mpsc::channel(QUEUE_CAPACITY);
    if reply.send(Ok(accepted)).is_err() {
        return;
    }
    let mut connections = JoinSet::new();
    while let Some(Ok((stream, _))) = shutdown.run_until_cancelled(listener.accept()).await {
        let (local, remote) = duplex(SOCKET_BYTES);
        if sender.send(remote).await.is_err() {
            return;
        }
        let shutdown = shutdown.clone();
        connections.spawn(async move {
            shutdown.run_until_cancelled(relay(local, stream)).await;
        });
        while connections.try_join_next().is_some() {}
    }
}

async fn relay(mut local: DuplexStream, mut remote: TcpStream) {
    // Both sides see a closed connection, whatever the result.
    let _ = copy_bidirectional(&mut local, &mut remote).await;
}
