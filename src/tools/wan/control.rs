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
    World,
    fault::{Fault, Part, Standing},
    topology::Topology,
};

/// Maximum request size. A topology of 15 members in 15 regions takes 30 kB.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Maximum concurrent control connections.
const CALLERS_MAX: usize = 32;

/// Backoff after `accept` fails, typically for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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
pub(crate) enum Answer {
    Done { faults: Vec<Standing> },
    Refused { error: String },
}

/// Serves the control socket. Never returns in practice.
pub(super) async fn serve(listener: UnixListener, world: Arc<World>) {
    let callers = Arc::new(Semaphore::new(CALLERS_MAX));
    while let Ok(permit) = callers.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let world = world.clone();
        tokio::spawn(async move {
            let _ = converse(stream, &world).await; // the client disconnected
            drop(permit);
        });
    }
}

async fn converse(stream: UnixStream, world: &Arc<World>) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let mut line = String::new();
        let length = (&mut read).take(LINE_BYTES_MAX).read_line(&mut line).await?;
        if length == 0 {
            return Ok(());
        }
        let answer = match serde_json::from_str(&line) {
            Ok(request) => world.obey(request),
            Err(error) => Answer::Refused { error: format!("invalid request: {error}") },
        };
        let mut text = serde_json::to_string(&answer)?;
        text.push('\n');
        write.write_all(text.as_bytes()).await?;
    }
}

impl World {
    pub(crate) fn obey(self: &Arc<World>, request: Request) -> Answer {
        match request {
            Request::Load { topology } => match self.load(topology) {
                Ok(()) => Answer::Done { faults: self.faults.show() },
                Err(error) => Answer::Refused { error: format!("{error:#}") },
            },
            Request::Show {} => Answer::Done { faults: self.faults.show() },
            Request::Clear { id } => Answer::Done { faults: self.faults.clear(id) },
            Request::Set { fault, lease_ms } => {
                for part in [&fault.from, &fault.to] {
                    if let Err(error) = self.topology().has(part) {
                        return Answer::Refused { error };
                    }
                }
                match self.faults.set(fault, lease_ms.map(Duration::from_millis)) {
                    Ok(standing) => Answer::Done { faults: vec![standing] },
                    Err(error) => Answer::Refused { error: error.to_string() },
                }
            }
        }
    }
}

impl Topology {
    fn has(&self, part: &Part) -> Result<(), String> {
        let mut members = self.members.iter();
        match part {
            Part::Elsewhere => Ok(()),
            Part::Region(name) if self.regions.iter().any(|it| it.name == *name) => Ok(()),
            Part::Region(name) => Err(format!("no region {name:?}")),
            Part::Member(name) if members.any(|seat| seat.name == *name) => Ok(()),
            Part::Member(name) => Err(format!("no member {name:?}")),
            Part::Zone(name)
                if members.any(|seat| format!("{}/{}", seat.region, seat.zone) == *name) =>
            {
                Ok(())
            }
            Part::Zone(name) => Err(format!("no zone {name:?}: expected REGION/ZONE")),
        }
    }
}

/// Sends `request` to the emulator listening on `socket`.
pub(crate) async fn ask(socket: &Path, request: &Request) -> anyhow::Result<Answer> {
    let mut text = serde_json::to_string(request)?;
    text.push('\n');
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(text.as_bytes()).await?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
