//! The cluster directory created by `orrery up`: its layout, state file and process records.

mod connect;
mod container;
mod instance;
mod process;
mod target;

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use connect::{Endpoint, STRONG_CLIENT};
pub(crate) use container::{Container, capture, engine};
pub(crate) use instance::{Instance, kill, stop};
pub(crate) use process::Process;
pub use target::use_local_cluster;

use super::up::{
    change::Change,
    kubernetes::ControlPlane,
    plan::{MemberSpec, Plan, Role},
    ports::Ports,
};

/// Default of `--output`, as in aks-engine.
pub(crate) const DIRECTORY: &str = "_output";

/// File names in the directory.
pub(crate) const STATE: &str = "orrery.json";
pub(crate) const LOCK: &str = "orrery.lock";
pub(crate) const TOPOLOGY: &str = "topology.json";
pub(crate) const CONTROL: &str = "wan.sock";
pub(crate) const ENDPOINTS: &str = "endpoints.json";
pub(crate) const ENVIRONMENT: &str = "env";
pub(crate) const API_MODEL: &str = "apimodel.json";
pub(crate) const MASTER_KEY: &str = "encryption.key";
pub(crate) const BACKUP_KEY: &str = "backup.key";
pub(crate) const BACKUP: &str = "backup";
pub(crate) const DATA: &str = "data";
pub(crate) const LOGS: &str = "log";
pub(crate) const RUNNING: &str = "run";
pub(crate) const KUBECONFIG: &str = "kubeconfig";
pub(crate) const COMPOSE: &str = "docker-compose.yml";
pub(crate) const IMAGE: &str = "image";
pub(crate) const KUBERNETES: &str = "kubernetes";

/// Name of the process that simulates the WAN between members.
pub(crate) const NETWORK: &str = "wan";

const FORMAT: u32 = 1;

/// Modes of ordinary and secret files.
const MODE_PUBLIC: u32 = 0o666;
const MODE_PRIVATE: u32 = 0o600;

/// The kernel's limit on a Unix socket path, excluding the trailing NUL.
const SOCKET_PATH_MAX: usize = 107;

/// A cluster directory, held as an absolute path.
#[derive(Clone, Debug)]
pub(crate) struct ClusterDir {
    dir: PathBuf,
}

/// The persistent description of a local cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct State {
    pub(crate) format: u32,
    /// A unique name for each deployment, used as the initial cluster token.
    pub(crate) deployment: String,
    /// All members, including those joining or leaving during a change.
    pub(crate) plan: Plan,
    pub(crate) ports: Ports,
    /// Whether the cluster runs as containers of a Compose project instead of processes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_contained: bool,
    /// Whether the members encrypt their data with [`MASTER_KEY`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_encrypted: bool,
    /// Whether the members back up to [`BACKUP`], with [`BACKUP_KEY`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_backup: bool,
    /// The members' certificate numbers, if they differ from their indexes in the plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) certificates: Vec<usize>,
    /// Members that have not been added to the cluster yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) joining: Vec<String>,
    /// The reconfiguration in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) change: Option<Change>,
    /// The Kubernetes control plane, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes: Option<ControlPlane>,
}

impl State {
    pub(crate) fn new(deployment: String, plan: Plan, ports: Ports) -> State {
        // Initial members must vote, so read members join later.
        let readers = plan.members.iter().filter(|spec| spec.role == Role::Read);
        State {
            format: FORMAT,
            deployment,
            joining: readers.map(|spec| spec.name.clone()).collect(),
            plan,
            ports,
            is_contained: false,
            is_encrypted: false,
            has_backup: false,
            certificates: Vec::new(),
            change: None,
            kubernetes: None,
        }
    }

    /// Returns whether `member` writes the backup when it leads. A witness has no data for it.
    pub(crate) fn backs_up(&self, member: &MemberSpec) -> bool {
        self.has_backup && member.role != Role::Witness
    }

    /// Returns the names of all processes, starting with the WAN.
    pub(crate) fn processes(&self) -> impl Iterator<Item = &str> {
        std::iter::once(NETWORK).chain(self.plan.members.iter().map(|spec| spec.name.as_str()))
    }
}

impl ClusterDir {
    pub(crate) fn new(dir: &Path) -> Result<ClusterDir> {
        let dir = std::path::absolute(dir).with_context(|| dir.display().to_string())?;
        let output = ClusterDir { dir };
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

    /// Returns the names of all process records, whether or not the process is running.
    pub(crate) fn record_names(&self) -> Result<Vec<String>> {
        let dir = self.path(RUNNING);
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.with_context(|| dir.display().to_string())?,
        };
        let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
        let name = |file: OsString| Some(file.to_str()?.strip_suffix(".json")?.to_owned());
        Ok(names.filter_map(name).collect())
    }

    /// Returns the named process or container if it is running.
    pub(crate) fn running(&self, name: &str) -> Result<Option<Instance>> {
        let instance: Option<Instance> = read(&self.record(name))?;
        Ok(instance.filter(Instance::is_running))
    }

    /// Returns the running instances among `names`.
    pub(crate) fn all_running(
        &self,
        names: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Vec<Instance>> {
        let running = names.into_iter().map(|name| self.running(name.as_ref()).transpose());
        running.flatten().collect()
    }

    /// Loads the state, or returns `None` if the directory is empty or missing.
    ///
    /// # Errors
    /// Fails if the directory was not created by `orrery up`, or was created by a newer release.
    pub(crate) fn state(&self) -> Result<Option<State>> {
        let path = self.path(STATE);
        if let Some(state) = read::<State>(&path)? {
            let format = state.format;
            ensure!(format == FORMAT, "{}: unsupported format {format}", path.display());
            return Ok(Some(state));
        }
        match fs::read_dir(&self.dir) {
            // An `orrery up` that failed validation leaves only the lock file.
            Ok(mut entries) => match entries.find(|entry| !entry.as_ref().is_ok_and(is_lock)) {
                Some(_) => bail!(
                    "{} was not created by orrery up: it has no {STATE}; choose another --output",
                    self.dir.display()
                ),
                None => Ok(None),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| self.dir.display().to_string()),
        }
    }

    /// Loads the state and fails if there is none.
    pub(crate) fn load_state(&self) -> Result<State> {
        let missing = || format!("{}: no cluster found; run orrery up first", self.dir.display());
        self.state()?.with_context(missing)
    }

    /// Takes the lock that guards starting and stopping processes. Fails if it is held.
    pub(crate) fn lock(&self) -> Result<Flock<File>> {
        self.lock_with(FlockArg::LockExclusiveNonblock)
    }

    /// Takes the lock, waiting if it is held.
    pub(crate) fn lock_blocking(&self) -> Result<Flock<File>> {
        self.lock_with(FlockArg::LockExclusive)
    }

    fn lock_with(&self, mode: FlockArg) -> Result<Flock<File>> {
        let path = self.path(LOCK);
        let file = File::create(&path).with_context(|| path.display().to_string())?;
        Flock::lock(file, mode).map_err(|(_, error)| match error {
            nix::errno::Errno::EWOULDBLOCK => {
                anyhow!("{}: another orrery up or down is running there", self.dir.display())
            }
            error => anyhow::Error::new(error).context(path.display().to_string()),
        })
    }

    /// Reads a JSON file. Returns `None` if it does not exist.
    pub(crate) fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        read(&self.path(name))
    }

    pub(crate) fn write(&self, name: impl AsRef<Path>, text: &str) -> Result<()> {
        self.write_with_mode(MODE_PUBLIC, name, text)
    }

    /// Writes a file that only its owner can read.
    pub(crate) fn write_secret(&self, name: impl AsRef<Path>, text: &str) -> Result<()> {
        self.write_with_mode(MODE_PRIVATE, name, text)
    }

    fn write_with_mode(&self, mode: u32, name: impl AsRef<Path>, text: &str) -> Result<()> {
        let path = self.path(name);
        orrery_fs::write_atomic(&path, text, mode).with_context(|| path.display().to_string())
    }

    pub(crate) fn write_json(&self, name: impl AsRef<Path>, value: &impl Serialize) -> Result<()> {
        self.write(name, &pretty(value)?)
    }

    /// Writes a JSON file that only its owner can read.
    pub(crate) fn write_secret_json(
        &self,
        name: impl AsRef<Path>,
        value: &impl Serialize,
    ) -> Result<()> {
        self.write_secret(name, &pretty(value)?)
    }
}

fn is_lock(entry: &fs::DirEntry) -> bool {
    entry.file_name() == LOCK
}

fn pretty(value: &impl Serialize) -> serde_json::Result<String> {
    Ok(serde_json::to_string_pretty(value)? + "\n")
}

/// Reads a JSON file. Returns `None` if it does not exist.
fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let context = || path.display().to_string();
    match fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text).with_context(context).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(context),
    }
}
