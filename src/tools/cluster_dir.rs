//! The directory that `orrery up` fills: what is where in it, and which processes belong to it.

mod connect;
mod container;
mod instance;
mod process;
mod target;

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use connect::{Endpoint, STRONG_CLIENT};
pub(crate) use container::{Container, engine, said};
pub(crate) use instance::{Instance, kill, stop};
pub(crate) use process::Process;
pub(crate) use target::reach;

use super::up::{
    change::Change,
    kubernetes::Plane,
    plan::{Plan, Role},
    ports::Ports,
};

/// Where it is unless `--output` says otherwise; as aks-engine has it.
pub(crate) const DIRECTORY: &str = "_output";

/// Names in the directory.
pub(crate) const STATE: &str = "orrery.json";
pub(crate) const LOCK: &str = "orrery.lock";
pub(crate) const TOPOLOGY: &str = "topology.json";
pub(crate) const CONTROL: &str = "wan.sock";
pub(crate) const ENDPOINTS: &str = "endpoints.json";
pub(crate) const ENVIRONMENT: &str = "env";
pub(crate) const API_MODEL: &str = "apimodel.json";
pub(crate) const DATA: &str = "data";
pub(crate) const LOGS: &str = "log";
pub(crate) const RUNNING: &str = "run";
pub(crate) const KUBECONFIG: &str = "kubeconfig";
pub(crate) const COMPOSE: &str = "docker-compose.yml";
pub(crate) const IMAGE: &str = "image";
pub(crate) const KUBERNETES: &str = "kubernetes";

/// The process that plays the network between the members.
pub(crate) const NETWORK: &str = "wan";

const FORMAT: u32 = 1;

/// Modes of files, by which users may read them.
const FOR_ALL: u32 = 0o666;
const FOR_ITS_OWNER: u32 = 0o600;

/// Longest path of a socket: the kernel's bound, less the zero at the end.
const SOCKET_PATH_MAX: usize = 107;

/// A directory, by a path that holds in any working directory.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    dir: PathBuf,
}

/// What a directory was made for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct State {
    pub(crate) format: u32,
    /// A name with a number, different each time; the members' token.
    pub(crate) deployment: String,
    /// All that there is: during a change, both members that join and members that leave.
    pub(crate) plan: Plan,
    pub(crate) ports: Ports,
    /// All of them are containers of a compose project, not processes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_contained: bool,
    /// Numbers of the members' certificates, where they are not their places in the plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) certificates: Vec<usize>,
    /// Members that the cluster has yet to take in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) joining: Vec<String>,
    /// The change that is under way, until it is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) change: Option<Change>,
    /// The control plane, where there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes: Option<Plane>,
}

impl State {
    pub(crate) fn new(deployment: String, plan: Plan, ports: Ports) -> State {
        // Founding members vote; the others join later.
        let readers = plan.members.iter().filter(|seat| seat.role == Role::Read);
        State {
            format: FORMAT,
            deployment,
            joining: readers.map(|seat| seat.name.clone()).collect(),
            plan,
            ports,
            is_contained: false,
            certificates: Vec::new(),
            change: None,
            kubernetes: None,
        }
    }

    /// Names of all processes, the network's first.
    pub(crate) fn processes(&self) -> impl Iterator<Item = &str> {
        std::iter::once(NETWORK).chain(self.plan.members.iter().map(|seat| seat.name.as_str()))
    }
}

impl Output {
    pub(crate) fn new(dir: &Path) -> anyhow::Result<Output> {
        let dir = std::path::absolute(dir).with_context(|| dir.display().to_string())?;
        let output = Output { dir };
        let socket = output.path(CONTROL);
        ensure!(
            socket.as_os_str().len() <= SOCKET_PATH_MAX,
            "{}: too long for a socket; choose a shorter --output",
            socket.display()
        );
        Ok(output)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn log(&self, process: &str) -> PathBuf {
        self.path(LOGS).join(format!("{process}.log"))
    }

    pub(crate) fn record(&self, process: &str) -> PathBuf {
        self.path(RUNNING).join(format!("{process}.json"))
    }

    /// Names of all that was ever started here and not tidied away, running or not.
    pub(crate) fn recorded(&self) -> anyhow::Result<Vec<String>> {
        let dir = self.path(RUNNING);
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.with_context(|| dir.display().to_string())?,
        };
        let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
        let name = |file: OsString| Some(file.to_str()?.strip_suffix(".json")?.to_owned());
        Ok(names.filter_map(name).collect())
    }

    /// The process or container of that name, if it runs.
    pub(crate) fn running(&self, name: &str) -> anyhow::Result<Option<Instance>> {
        let instance: Option<Instance> = read(&self.record(name))?;
        Ok(instance.filter(Instance::is_running))
    }

    /// Those of these names that run.
    pub(crate) fn all_running(
        &self,
        names: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> anyhow::Result<Vec<Instance>> {
        let running = names.into_iter().map(|name| self.running(name.as_ref()).transpose());
        running.flatten().collect()
    }

    /// What the directory was made for; `None` when there is nothing in it.
    ///
    /// # Errors
    /// It was not made by `orrery up`, or by a later one.
    pub(crate) fn state(&self) -> anyhow::Result<Option<State>> {
        let state: Option<State> = read(&self.path(STATE))?;
        if let Some(state) = &state {
            ensure!(
                state.format == FORMAT,
                "{}: format {} is not known to this version",
                self.path(STATE).display(),
                state.format
            );
            return Ok(Some(state.clone()));
        }
        match fs::read_dir(&self.dir) {
            // A lock is all that a refused `orrery up` leaves.
            Ok(mut entries) => match entries.find(|it| !it.as_ref().is_ok_and(is_lock)) {
                Some(_) => bail!(
                    "{} was not made by orrery up: it has no {STATE}; choose another --output",
                    self.dir.display()
                ),
                None => Ok(None),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| self.dir.display().to_string()),
        }
    }

    /// The same where there must be something.
    pub(crate) fn made(&self) -> anyhow::Result<State> {
        let nothing = || format!("{}: there is nothing; orrery up makes it", self.dir.display());
        self.state()?.with_context(nothing)
    }

    /// Keeps other processes from starting or stopping something here.
    pub(crate) fn lock(&self) -> anyhow::Result<Flock<File>> {
        self.lock_as(FlockArg::LockExclusiveNonblock)
    }

    /// The same, after waiting for the process that has it.
    pub(crate) fn lock_in_turn(&self) -> anyhow::Result<Flock<File>> {
        self.lock_as(FlockArg::LockExclusive)
    }

    fn lock_as(&self, how: FlockArg) -> anyhow::Result<Flock<File>> {
        let path = self.path(LOCK);
        let file = File::create(&path).with_context(|| path.display().to_string())?;
        Flock::lock(file, how).map_err(|(_, error)| match error {
            nix::errno::Errno::EWOULDBLOCK => anyhow::anyhow!(
                "{}: another orrery up or down is at work there",
                self.dir.display()
            ),
            error => anyhow::Error::new(error).context(path.display().to_string()),
        })
    }

    /// `None` for a file that is not there.
    pub(crate) fn read_json<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        read(&self.path(name))
    }

    pub(crate) fn write(&self, name: impl AsRef<Path>, text: &str) -> anyhow::Result<()> {
        self.write_for(FOR_ALL, name, text)
    }

    fn write_for(&self, whom: u32, name: impl AsRef<Path>, text: &str) -> anyhow::Result<()> {
        let path = self.path(name);
        write(&path, text, whom).with_context(|| path.display().to_string())
    }

    pub(crate) fn write_json(
        &self,
        name: impl AsRef<Path>,
        value: &impl Serialize,
    ) -> anyhow::Result<()> {
        self.write(name, &pretty(value)?)
    }

    /// The same, readable only by the user.
    pub(crate) fn write_secret_json(
        &self,
        name: impl AsRef<Path>,
        value: &impl Serialize,
    ) -> anyhow::Result<()> {
        self.write_for(FOR_ITS_OWNER, name, &pretty(value)?)
    }
}

fn is_lock(entry: &fs::DirEntry) -> bool {
    entry.file_name() == LOCK
}

fn pretty(value: &impl Serialize) -> serde_json::Result<String> {
    Ok(serde_json::to_string_pretty(value)? + "\n")
}

/// Writes a new file and renames it, so that half a file is never read; `mode` is less the umask.
fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let beside = path.with_added_extension("new");
    // One that was left behind may be readable by other users.
    let _ = fs::remove_file(&beside);
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&beside)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(beside, path)
}

/// `None` for a file that is not there.
fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    let about = || path.display().to_string();
    match fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text).with_context(about).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(about),
    }
}
