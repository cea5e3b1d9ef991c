//! A member's data directory, locked by one process and bound to one member of one cluster.

mod bootstrap;
mod conversion;
mod history;
mod layout;
mod quarantine;
mod records;
mod recovery;
mod restore;

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use orrery_encryption::Keyring;
use orrery_fs::permissions;
use orrery_proto::{Format, command::Role};
use orrery_types::{ClusterId, Identity, MemberId};

pub use conversion::{convert, locate};
pub use layout::{
    ADOPTION_FILE, ETCD_WAL_DIR, RELEASE_GUARD, begin_adoption, has_etcd_data, has_etcd_log,
    is_adopted, is_segment, member_dir,
};
pub use quarantine::{
    DirState, Removal, count_quarantined, excluded_data, former_data, has_former_data,
    is_quarantined, quarantine, set_aside_removed,
};
pub use records::IdentityFile;
pub use recovery::find_abandoned;
pub use restore::{LOST_AND_FOUND, RestoreDir};

/// The newest data directory format that this release can read.
pub const FORMAT: u32 = Format::NEWEST.0 as u32;

/// Base format of a regular member's directory.
const MEMBER_FORMAT: u32 = 1;

/// Base format of a witness's directory. Releases without witness support must reject it, or they
/// would treat it as a member with an empty store.
const WITNESS_FORMAT: u32 = 2;

/// Identifies the directory. Its JSON keys are part of the on-disk format and must not change.
const IDENTITY_FILE: &str = "orrery.json";
const LOCK_FILE: &str = "lock";
const STATE_DIR: &str = "state";
const SNAPSHOTS_DIR: &str = "snapshots";

/// The Raft log, or a link to it.
pub const LOG_DIR: &str = "log";

/// The wrapped data keys. Exists only while files may be encrypted.
pub const KEYS_FILE: &str = "keys.json";

/// Names the owner of a `--wal-dir`; see [`DataDir::wal_owner`].
pub const WAL_OWNER_FILE: &str = "member";

/// The certificates of `--auto-tls`. As with etcd, they are outside the `member` directory.
pub const FIXTURES_DIR: &str = "fixtures";

/// etcd's files, after adoption.
pub const ETCD_FILES_DIR: &str = "etcd-before-orrery";

/// The directory of the Raft log within the `--wal-dir` of an adopted etcd.
pub const ADOPTED_LOG_DIR: &str = "orrery";

/// An open data directory. No other process can open it until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The `member` directory in `path`.
    member: PathBuf,
    meta: Metadata,
    file: IdentityFile,
    keys: Keyring,
    lock: Flock<File>,
}

/// Contents of the identity file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Metadata {
    /// The format required to open the directory. See [`IdentityFile`].
    format: u32,
    /// Generated with the directory, so that a member that lost its data can be detected. Stored in
    /// hex, like the ids, because JSON numbers are unsafe beyond 53 bits.
    #[serde(with = "hex")]
    incarnation: u64,
    /// `--initial-cluster-token` of the first start.
    token: String,
    /// A witness stores no keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
    /// `None` until the member has learned its cluster and member ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Ids>,
    /// Whether the member has created its store and its log, which must then exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_started: bool,
    /// Whether a restore has created the store, which must then exist before the first start too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restored: bool,
    /// The last advertised URLs from the flags, if recorded. The membership list supersedes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    advertised: Vec<String>,
    /// Set while a forced recovery is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovering: Option<recovery::PendingRecovery>,
    /// Cluster ids before each forced recovery, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    formerly: Vec<recovery::FormerId>,
    /// The initial members, if the member was started with `--members`. Empty if it received or
    /// restored its state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial_members: Option<Vec<bootstrap::InitialMember>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ids {
    #[serde(with = "hex")]
    cluster_id: u64,
    #[serde(with = "hex")]
    member_id: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("--data-dir {path}: {error}", path = .path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("--data-dir {path} is in use by another process", path = .0.display())]
    InUse(PathBuf),
    #[error(
        "--data-dir {path} contains etcd data; import it with `orrery snapshot restore` into a \
         new directory, or convert it with --adopt-etcd-data",
        path = .0.display()
    )]
    EtcdData(PathBuf),
    #[error(
        "--data-dir {path} is the member directory of a data directory; pass its parent, in which \
         it must have the name `member`",
        path = .0.display()
    )]
    MemberDir(PathBuf),
    #[error(
        "--data-dir {path} has two members: one in member/, and one of an earlier release in \
         {IDENTITY_FILE}, log/ and state/; move one of them away",
        path = .0.display()
    )]
    TwoMembers(PathBuf),
    #[error(
        "--data-dir {path} has a log or a store, but member/{IDENTITY_FILE} is missing; put it \
         back, or replace the member",
        path = .0.display()
    )]
    IdentityMissing(PathBuf),
    /// Matches etcdutl's message.
    #[error("data-dir {0:?} not empty or could not be read")]
    NotEmpty(PathBuf),
    #[error(
        "--data-dir {path}: a restore into it was interrupted; remove it and restore again",
        path = .0.display()
    )]
    RestoreInterrupted(PathBuf),
    #[error(
        "--data-dir {path} has format {found}, and this release reads formats up to {FORMAT}; start \
         a newer release",
        path = .path.display()
    )]
    UnsupportedFormat { path: PathBuf, found: u64 },
    #[error("--data-dir {path}: {IDENTITY_FILE} cannot be read: {reason}", path = .path.display())]
    Unreadable { path: PathBuf, reason: String },
    #[error(
        "--data-dir {path} belongs to a cluster with --initial-cluster-token {found:?}, not \
         {given:?}",
        path = .path.display()
    )]
    TokenMismatch { path: PathBuf, found: String, given: String },
    #[error(
        "--data-dir {path} belongs to member {found_member} of cluster {found_cluster}, not to \
         member {given_member} of cluster {given_cluster}",
        path = .path.display(), found_member = .found.member, found_cluster = .found.cluster,
        given_member = .given.member, given_cluster = .given.cluster
    )]
    MemberMismatch { path: PathBuf, found: Identity, given: Identity },
    #[error(
        "--role={given}: --data-dir {path} belongs to {found} and cannot change role; remove the \
         member from the cluster and add it again, with a new --data-dir",
        path = .path.display(), given = .given.name()
    )]
    RoleMismatch { path: PathBuf, found: &'static str, given: Role },
}

/// The member's `--initial-cluster-token`.
#[derive(Clone, Copy, Debug)]
pub struct Token<'a> {
    pub value: &'a str,
    /// True if set explicitly, in which case it must match the stored token. The default is not
    /// compared, because etcd uses the token only at bootstrap.
    pub is_set: bool,
}

impl DataDir {
    /// Opens and locks the directory, creating it with mode 0700 or converting it if needed.
    ///
    /// # Errors
    /// Fails if the directory is in use or incompatible. A rejected directory is left unmodified.
    pub fn open(path: &Path, token: Token<'_>) -> Result<DataDir, Error> {
        let io_err = |error| Error::Io { path: path.to_owned(), error };
        layout::reject_foreign(path)?;
        convert(path, token)?;
        let member = member_dir(path);
        restore::reject_incomplete(path, &member)?;
        if check_token(path, &member, token)?.is_none() && layout::has_data(&member) {
            return Err(Error::IdentityMissing(path.to_owned()));
        }
        layout::create(&member).map_err(io_err)?;
        let lock = lock_dir(path, &member)?;
        // Check again under the lock: another process may have just created the identity file.
        let meta = match check_token(path, &member, token)? {
            Some(meta) => meta,
            None => {
                let meta = Metadata::new(token.value);
                write(&member, &meta).map_err(io_err)?;
                sync_parent(path).map_err(io_err)?;
                meta
            }
        };
        let file = IdentityFile::new(path.to_owned(), &meta);
        let path = path.to_owned();
        Ok(DataDir { path, member, meta, file, keys: Keyring::default(), lock })
    }

    /// Sets the keys with which the log and the store are opened.
    pub fn with_keys(self, keys: Keyring) -> DataDir {
        DataDir { keys, ..self }
    }

    /// Returns the data keys; none unless [`DataDir::with_keys`] was called.
    pub fn keys(&self) -> &Keyring {
        &self.keys
    }

    /// Returns true if the directory is bound to a member. Read-only; an unusable directory is
    /// reported by [`DataDir::open`] instead.
    pub fn holds_member(path: &Path) -> bool {
        matches!(read(path), Ok(Some(Metadata { member: Some(_), .. })))
    }

    /// Returns whether a member has ever opened the data directory `path`, and not been deleted.
    pub fn exists(path: &Path) -> bool {
        locate(path).join(IDENTITY_FILE).exists()
    }

    /// Returns the value of `--data-dir`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory with all of the member's files.
    pub fn member(&self) -> &Path {
        &self.member
    }

    /// Returns the Raft log directory.
    pub fn log(&self) -> PathBuf {
        log_dir(&self.member)
    }

    /// Returns the RocksDB directory.
    pub fn state(&self) -> PathBuf {
        state_dir(&self.member)
    }

    /// Returns the directory for temporary stores and snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.member.join(SNAPSHOTS_DIR)
    }

    /// Restricts all paths that hold keys or values to the owner; earlier releases and copies rely
    /// on the umask. The data directory keeps its mode, because it may be a shared mount point.
    ///
    /// # Errors
    /// Returns the first path whose mode cannot be changed, after processing all others.
    pub fn make_private(&self) -> Result<(), (PathBuf, io::Error)> {
        let paths = [self.member.clone(), self.log()].into_iter().chain(former_data(&self.path));
        paths.map(|path| permissions::make_private(&path)).fold(Ok(()), Result::and)
    }

    /// Returns whether the member has created its store and its log.
    pub fn has_started(&self) -> bool {
        self.meta.has_started
    }

    /// Returns whether the member or a restore has created the store.
    pub fn needs_store(&self) -> bool {
        self.meta.has_started || self.meta.is_restored
    }

    /// Durably records that the store and the log exist, so that their loss is noticed.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn set_started(&mut self) -> Result<(), Error> {
        if self.has_started() {
            return Ok(());
        }
        self.persist(Metadata { has_started: true, ..self.meta.clone() })
    }

    /// Returns the random number generated with the directory. It changes if the data is recreated.
    pub fn incarnation(&self) -> u64 {
        self.meta.incarnation
    }

    /// Returns the content of the [`WAL_OWNER_FILE`] in this member's `--wal-dir`.
    pub fn wal_owner(&self) -> String {
        self.meta.wal_owner()
    }

    /// Returns a handle for updating the identity file at runtime.
    pub fn identity_file(&self) -> IdentityFile {
        self.file.clone()
    }

    /// Returns the cluster and member ids, or `None` before [`DataDir::bind`].
    pub fn identity(&self) -> Option<Identity> {
        self.meta.identity()
    }

    /// Persists the member's identity, or verifies it if one is already stored.
    pub fn bind(&mut self, identity: Identity) -> Result<(), Error> {
        let path = self.path.clone();
        match self.identity() {
            Some(found) if found == identity => Ok(()),
            Some(found) => Err(Error::MemberMismatch { path, found, given: identity }),
            None => self.persist(Metadata { member: Some(identity.into()), ..self.meta.clone() }),
        }
    }

    /// Persists whether the member is a witness, or verifies it if the directory is already bound:
    /// a former witness would serve an empty store.
    pub fn bind_role(&mut self, role: Role) -> Result<(), Error> {
        let witness = role == Role::Witness;
        if witness == self.meta.witness {
            return Ok(());
        }
        if self.meta.member.is_some() {
            let found = if witness { "a member that holds keys" } else { "a witness" };
            return Err(Error::RoleMismatch { path: self.path.clone(), found, given: role });
        }
        self.persist(Metadata { witness, ..self.meta.clone() })
    }

    fn persist(&mut self, meta: Metadata) -> Result<(), Error> {
        self.file.replace(&meta)?;
        self.meta = meta;
        Ok(())
    }
}

impl From<Identity> for Ids {
    fn from(identity: Identity) -> Ids {
        Ids { cluster_id: identity.cluster.0, member_id: identity.member.0 }
    }
}

impl Metadata {
    /// Returns the metadata of a new, unbound directory, with a random incarnation.
    fn new(token: &str) -> Metadata {
        let token = token.to_owned();
        Metadata { format: MEMBER_FORMAT, incarnation: rand::random(), token, ..Self::default() }
    }

    fn wal_owner(&self) -> String {
        format!("{:016x}\n", self.incarnation)
    }

    /// Durably marks the log directory `dir` as this member's.
    fn claim_log(&self, dir: &Path) -> io::Result<()> {
        orrery_fs::write_atomic(&dir.join(WAL_OWNER_FILE), self.wal_owner(), 0o600)
    }

    fn identity(&self) -> Option<Identity> {
        let next = self.recovering.map(|next| next.cluster_id);
        self.member.map(|ids| Identity {
            cluster: ClusterId(next.unwrap_or(ids.cluster_id)),
            member: MemberId(ids.member_id),
        })
    }
}

/// Returns the RocksDB directory in the `member` directory.
pub fn state_dir(member: &Path) -> PathBuf {
    member.join(STATE_DIR)
}

/// Returns the path of the Raft log in the `member` directory. It is a link to any `--wal-dir`.
pub fn log_dir(member: &Path) -> PathBuf {
    member.join(LOG_DIR)
}

/// Reads the identity file in `dir`, if any, and verifies an explicitly set token against it.
fn check_token(path: &Path, dir: &Path, token: Token<'_>) -> Result<Option<Metadata>, Error> {
    let Some(meta) = read_in(path, dir)? else { return Ok(None) };
    if token.is_set && token.value != meta.token {
        let given = token.value.to_owned();
        return Err(Error::TokenMismatch { path: path.to_owned(), found: meta.token, given });
    }
    Ok(Some(meta))
}

/// Reads the identity file of the data directory `path`, in either layout.
fn read(path: &Path) -> Result<Option<Metadata>, Error> {
    read_in(path, &locate(path))
}

/// Reads the identity file in `dir`. Errors name the data directory `path`.
fn read_in(path: &Path, dir: &Path) -> Result<Option<Metadata>, Error> {
    /// The only field guaranteed to exist in a newer release's file.
    #[derive(Deserialize)]
    struct FormatOnly {
        format: u64,
    }

    let file = dir.join(IDENTITY_FILE);
    let text = match std::fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let error = io::Error::new(error.kind(), format!("{}: {error}", file.display()));
            return Err(Error::Io { path: path.to_owned(), error });
        }
        Err(error) => return Err(Error::Io { path: path.to_owned(), error }),
    };
    let unreadable =
        |err: serde_json::Error| Error::Unreadable { path: path.into(), reason: err.to_string() };
    let FormatOnly { format } = serde_json::from_str(&text).map_err(unreadable)?;
    if format > u64::from(FORMAT) {
        return Err(Error::UnsupportedFormat { path: path.to_owned(), found: format });
    }
    serde_json::from_str(&text).map(Some).map_err(unreadable)
}

/// Atomically replaces the identity file.
fn write(dir: &Path, meta: &Metadata) -> io::Result<()> {
    let text = serde_json::to_string_pretty(meta)? + "\n";
    orrery_fs::write_atomic(&dir.join(IDENTITY_FILE), text, 0o600)
}

/// Makes the name of a directory durable, which may be new.
fn sync_parent(dir: &Path) -> io::Result<()> {
    match File::open(dir.join("..")) {
        // Whoever has made the directory for this user need not let the user read its parent.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            File::open(dir)?.sync_all()
        }
        parent => parent?.sync_all(),
    }
}

/// Locks `dir` with `flock`, which the kernel releases however the process exits. Errors name the
/// data directory `path`.
fn lock_dir(path: &Path, dir: &Path) -> Result<Flock<File>, Error> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let io_err = |error| Error::Io { path: path.to_owned(), error };
    let file = options.open(dir.join(LOCK_FILE)).map_err(io_err)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| match error {
        nix::errno::Errno::EWOULDBLOCK => Error::InUse(path.to_owned()),
        error => io_err(error.into()),
    })
}

mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(id: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{id:x}"))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u64, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests;
