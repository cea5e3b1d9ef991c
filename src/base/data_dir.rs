//! A member's data directory: taken by one process, and known to belong to one member of one
//! cluster.

mod history;
mod quarantine;
mod records;
mod recovery;
mod restore;

use std::{
    fs::{DirBuilder, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::{
    permissions,
    proto::command::Role,
    types::{ClusterId, Format, Identity, MemberId},
};

pub use quarantine::{count_set_aside, is_set_aside, set_aside};
pub use records::Noted;
pub use recovery::given_up;
pub use restore::{LOST_AND_FOUND, Restoring};

/// The newest format of everything under the directory that this program reads.
pub const FORMAT: u32 = Format::NEWEST.0 as u32;

/// The format of a directory that holds keys.
const WITH_KEYS: u32 = 1;

/// The format of a witness's directory: a program that does not know witnesses would take it for
/// that of a member whose store is empty.
const OF_WITNESS: u32 = 2;

/// Tells what the directory is. Names in it are on disk, so they never change.
const IDENTITY_FILE: &str = "orrery.json";
const LOCK_FILE: &str = "lock";

/// An open data directory. No other process can open it until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    owner: Owner,
    noted: Noted,
    _lock: Flock<File>,
}

/// The identity file's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    /// What a program must know to open the directory: see [`Noted`].
    format: u32,
    /// Made with the directory, so that a member that lost its data is not taken for what it was.
    /// In hex, as are the ids: JSON's numbers are not safe beyond 53 bits.
    #[serde(with = "hex")]
    incarnation: u64,
    /// `--initial-cluster-token` of the first start.
    token: String,
    /// No keys are held here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
    /// Unknown until the member has learned which member of which cluster it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Ids>,
    /// The URLs that flags last gave the member; the membership list is newer. May be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    advertised: Vec<String>,
    /// Set while the member is to become a cluster of its own: what that is to be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovering: Option<recovery::Next>,
    /// The clusters that the member was in before it became one of its own, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    formerly: Vec<recovery::Former>,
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
        "--data-dir {path} holds data of etcd; import it with `orrery snapshot restore` into a new \
         directory, or go on here with --adopt-etcd-data",
        path = .0.display()
    )]
    OfEtcd(PathBuf),
    /// etcdutl's words.
    #[error("data-dir {0:?} not empty or could not be read")]
    NotEmpty(PathBuf),
    #[error(
        "--data-dir {path}: a restore into it was interrupted; remove it and restore again",
        path = .0.display()
    )]
    Interrupted(PathBuf),
    #[error(
        "--data-dir {path} has format {found}, and this release reads formats up to {FORMAT}; start \
         a newer release",
        path = .path.display()
    )]
    Newer { path: PathBuf, found: u64 },
    #[error("--data-dir {path}: {IDENTITY_FILE} cannot be read: {what}", path = .path.display())]
    Unreadable { path: PathBuf, what: String },
    #[error(
        "--data-dir {path} belongs to a cluster with --initial-cluster-token {found:?}, not \
         {given:?}",
        path = .path.display()
    )]
    OtherToken { path: PathBuf, found: String, given: String },
    #[error(
        "--data-dir {path} belongs to member {found_member} of cluster {found_cluster}, not to \
         member {given_member} of cluster {given_cluster}",
        path = .path.display(), found_member = .found.member, found_cluster = .found.cluster,
        given_member = .given.member, given_cluster = .given.cluster
    )]
    OtherMember { path: PathBuf, found: Identity, given: Identity },
    #[error(
        "--role={given}: --data-dir {path} belongs to {found}, and stays so; remove the member from \
         the cluster and add it again, with a new --data-dir",
        path = .path.display(), given = .given.name()
    )]
    OtherRole { path: PathBuf, found: &'static str, given: Role },
}

/// The token that the member was started with.
#[derive(Clone, Copy, Debug)]
pub struct Token<'a> {
    pub value: &'a str,
    /// It was asked for, so another one in the directory is a mistake. A default is not compared
    /// with the directory's: etcd looks at the token only when a member begins.
    pub is_set: bool,
}

impl DataDir {
    /// Takes the directory, making it (for its owner alone) if it is not there.
    ///
    /// # Errors
    /// A directory that is refused is left as it was.
    pub fn open(path: &Path, token: Token<'_>) -> Result<DataDir, Error> {
        let at = |error| Error::Io { path: path.to_owned(), error };
        refuse_etcd(path)?;
        restore::refuse(path)?;
        check(path, token)?;
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at)?;
        let lock = take(path)?;
        // Once more under the lock: another process may have made the directory's identity
        // meanwhile.
        let owner = match check(path, token)? {
            Some(owner) => owner,
            None => {
                let incarnation = rand::random();
                let token = token.value.to_owned();
                let owner = Owner {
                    format: WITH_KEYS,
                    incarnation,
                    token,
                    witness: false,
                    member: None,
                    advertised: Vec::new(),
                    recovering: None,
                    formerly: Vec::new(),
                };
                write(path, &owner).map_err(at)?;
                owner
            }
        };
        let noted = Noted::new(path.to_owned(), &owner);
        Ok(DataDir { path: path.to_owned(), owner, noted, _lock: lock })
    }

    /// Whether the directory holds a member that knows its cluster. Only looks; a directory that
    /// cannot be opened is refused when it is opened.
    pub fn holds_member(path: &Path) -> bool {
        matches!(read(path), Ok(Some(Owner { member: Some(_), .. })))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the Raft log goes.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Where the state goes.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Where snapshots are received and prepared.
    pub fn snapshots(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// Makes all that holds keys or values private: earlier releases left the mode to the umask.
    /// The directory itself keeps its mode, since it may be a mount point that others use too.
    ///
    /// # Errors
    /// The first path whose mode can't be changed. All others have been changed.
    pub fn make_private(&self) -> Result<(), (PathBuf, io::Error)> {
        let entries = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let aside = entries.filter(|entry| is_set_aside(&entry.file_name()));
        let own = [self.log(), self.state(), self.snapshots()].into_iter();
        let paths = own.chain(aside.map(|entry| entry.path()));
        paths.map(|path| permissions::make_private(&path)).fold(Ok(()), Result::and)
    }

    /// Made with the directory: a different number means another life of the member.
    pub fn incarnation(&self) -> u64 {
        self.owner.incarnation
    }

    /// What is noted while the member runs.
    pub fn noted(&self) -> Noted {
        self.noted.clone()
    }

    /// `None` until [`DataDir::bind`].
    pub fn identity(&self) -> Option<Identity> {
        self.owner.identity()
    }

    /// Durably notes which member's data this is, or checks it if it has been noted before.
    pub fn bind(&mut self, identity: Identity) -> Result<(), Error> {
        let path = &self.path;
        match self.identity() {
            Some(found) if found == identity => Ok(()),
            Some(found) => Err(Error::OtherMember { path: path.clone(), found, given: identity }),
            None => {
                let member = Ids { cluster_id: identity.cluster.0, member_id: identity.member.0 };
                self.note(Owner { member: Some(member), ..self.owner.clone() })
            }
        }
    }

    /// Durably notes whether keys are held here, or checks it if the directory has a member: one
    /// that has held none would serve an empty store.
    pub fn hold(&mut self, role: Role) -> Result<(), Error> {
        let witness = role == Role::Witness;
        if witness == self.owner.witness {
            return Ok(());
        }
        if self.owner.member.is_some() {
            let found = if witness { "a member that holds keys" } else { "a witness" };
            return Err(Error::OtherRole { path: self.path.clone(), found, given: role });
        }
        self.note(Owner { witness, ..self.owner.clone() })
    }

    fn note(&mut self, owner: Owner) -> Result<(), Error> {
        self.noted.replace(&owner)?;
        self.owner = owner;
        Ok(())
    }
}

impl Owner {
    fn identity(&self) -> Option<Identity> {
        let next = self.recovering.map(|next| next.cluster_id);
        self.member.map(|ids| Identity {
            cluster: ClusterId(next.unwrap_or(ids.cluster_id)),
            member: MemberId(ids.member_id),
        })
    }
}

/// Whether etcd has kept its log in this directory.
pub fn has_etcd_log(dir: &Path) -> bool {
    let mut files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "wal"))
}

/// etcd keeps its log in `member/wal`, where `--wal-dir` may have put ours, and its store in
/// `member/snap/db`.
fn refuse_etcd(path: &Path) -> Result<(), Error> {
    let member = path.join("member");
    if has_etcd_log(&member.join("wal"))
        || member.join("snap/db").exists()
        || path.join("snap/db").exists()
    {
        return Err(Error::OfEtcd(path.to_owned()));
    }
    Ok(())
}

/// The directory's owner, if it has one. Refuses it if this start asked for another token.
fn check(path: &Path, token: Token<'_>) -> Result<Option<Owner>, Error> {
    let Some(owner) = read(path)? else { return Ok(None) };
    if token.is_set && token.value != owner.token {
        return Err(Error::OtherToken {
            path: path.to_owned(),
            found: owner.token,
            given: token.value.to_owned(),
        });
    }
    Ok(Some(owner))
}

fn read(path: &Path) -> Result<Option<Owner>, Error> {
    /// All that can be relied on in the file of a newer release.
    #[derive(Deserialize)]
    struct AnyFormat {
        format: u64,
    }

    let text = match std::fs::read_to_string(path.join(IDENTITY_FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::Io { path: path.to_owned(), error }),
    };
    let unreadable = |error: serde_json::Error| Error::Unreadable {
        path: path.to_owned(),
        what: error.to_string(),
    };
    let AnyFormat { format } = serde_json::from_str(&text).map_err(unreadable)?;
    if format > u64::from(FORMAT) {
        return Err(Error::Newer { path: path.to_owned(), found: format });
    }
    serde_json::from_str(&text).map(Some).map_err(unreadable)
}

/// Replaces the identity file as a whole: after a crash there is the old one or the new one.
fn write(dir: &Path, owner: &Owner) -> io::Result<()> {
    let beside = dir.join(format!("{IDENTITY_FILE}.new"));
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&beside)?;
    let text = serde_json::to_string_pretty(owner)?;
    file.write_all(text.as_bytes())?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    std::fs::rename(&beside, dir.join(IDENTITY_FILE))?;
    File::open(dir)?.sync_all()?;
    // The directory itself may be new as well.
    match dir.canonicalize()?.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// The lock is the kernel's, so it ends with the process, however that ends.
fn take(path: &Path) -> Result<Flock<File>, Error> {
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path.join(LOCK_FILE))
        .map_err(|error| Error::Io { path: path.to_owned(), error })?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| match error {
        nix::errno::Errno::EWOULDBLOCK => Error::InUse(path.to_owned()),
        error => Error::Io { path: path.to_owned(), error: error.into() },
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
