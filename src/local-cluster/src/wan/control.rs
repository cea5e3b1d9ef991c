//! The control socket, for injecting faults and loading topologies. Each request and response is
//! one line of JSON.
//!
//! ```text
//! {"do": "set", "fault": {"from": {"region": "eastus"}, "to": "elsewhere", "ways": "both",
//!  "effect": "cut"}, "leaseMs": 60000}
//! {"do": "clear", "id": 1}              omit the id to clear all faults
//! {"do": "show"}
//! {"do": "load", "topology": {...}}     same format as the topology file
//! ```

use std::{io, path::Path, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::Semaphore,
    time::sleep,
};

use super::{
    Emulator,
    fault::{ActiveFault, Effect, Fault, Selector},
    topology::Topology,
};

/// Maximum request size. A topology of 15 members in 15 regions takes 30 kB.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Maximum concurrent control connections.
const CLIENTS_MAX: usize = 32;

/// Backoff after `accept` fails, typically for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "lowercase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(crate) enum Request {
    Set {
        fault: Fault,
        /// Time after which the fault is cleared automatically.
        #[serde(default)]
        lease_ms: Option<u64>,
    },
    Clear {
        /// `None` clears all faults.
        #[serde(default)]
        id: Option<u64>,
    },
    Show {},
    Load {
        topology: Topology,
    },
}

/// The faults that were set, were cleared or are active, or an error.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Response {
    Done { faults: Vec<ActiveFault> },
    Refused { error: String },
}

/// Serves the control socket. Never returns in practice.
pub(super) async fn serve(listener: UnixListener, wan: Arc<Emulator>) {
    let permits = Arc::new(Semaphore::new(CLIENTS_MAX));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let wan = wan.clone();
        tokio::spawn(async move {
            let _ = serve_client(stream, &wan).await; // the client disconnected
            drop(permit);
        });
    }
}

async fn serve_client(stream: UnixStream, wan: &Arc<Emulator>) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let mut line = String::new();
        let length = (&mut read).take(LINE_BYTES_MAX).read_line(&mut line).await?;
        if length == 0 {
            return Ok(());
        }
        let response = match serde_json::from_str(&line) {
            Ok(request) => wan.handle(request),
            Err(error) => Response::Refused { error: format!("invalid request: {error}") },
        };
        let mut text = serde_json::to_string(&response)?;
        text.push('\n');
        write.write_all(text.as_bytes()).await?;
    }
}

impl Emulator {
    pub(crate) fn handle(self: &Arc<Emulator>, request: Request) -> Response {
        match request {
            Request::Load { topology } => match self.load(topology) {
                Ok(()) => Response::Done { faults: self.faults.list() },
                Err(error) => Response::Refused { error: format!("{error:#}") },
            },
            Request::Show {} => Response::Done { faults: self.faults.list() },
            Request::Clear { id } => Response::Done { faults: self.faults.clear(id) },
            Request::Set { fault, lease_ms } => {
                if let Effect::Loss { percent: percent @ 101.. } = fault.effect {
                    return Response::Refused {
                        error: format!("cannot lose {percent}% of packets"),
                    };
                }
                for selector in [&fault.from, &fault.to] {
                    if let Err(error) = self.topology().check_selector(selector) {
                        return Response::Refused { error };
                    }
                }
                match self.faults.set(fault, lease_ms.map(Duration::from_millis)) {
                    Ok(active) => Response::Done { faults: vec![active] },
                    Err(error) => Response::Refused { error: error.to_string() },
                }
            }
        }
    }
}

impl Topology {
    fn check_selector(&self, selector: &Selector) -> Result<(), String> {
        let mut zones = self.members.iter().map(|m| format!("{}/{}", m.region, m.zone));
        match selector {
            Selector::Elsewhere => Ok(()),
            Selector::Region(name) if self.regions.iter().any(|r| r.name == *name) => Ok(()),
            Selector::Region(name) => Err(format!("no region {name:?}")),
            Selector::Member(name) if self.member(name).is_some() => Ok(()),
            Selector::Member(name) => Err(format!("no member {name:?}")),
            Selector::Zone(name) if zones.any(|zone| zone == *name) => Ok(()),
            Selector::Zone(name) => Err(format!("no zone {name:?}: expected REGION/ZONE")),
        }
    }
}

/// Sends `request` to the emulator listening on `socket`.
pub(crate) async fn call(socket: &Path, request: &Request) -> anyhow::Result<Response> {
    let mut text = serde_json::to_string(request)?;
    text.push('\n');
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(text.as_bytes()).await?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
