//! Files with a key that a member reads only when it starts.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use sha2::{Digest, Sha256};
use tokio::time::timeout;

use orrery_concurrency::dependency::{Dependency, Kind, single_flight::SingleFlight};
use orrery_input::small_file::SecretFile;

/// A file that takes longer is reported as a stalled dependency instead.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The SHA-256 of a file's content, or why it cannot be read.
type Content = Result<[u8; 32], String>;

/// A file and what it held at the start.
#[derive(Clone)]
pub struct KeyFile {
    flag: &'static str,
    path: PathBuf,
    loaded: Content,
}

impl KeyFile {
    /// Records the current content. Returns `None` for a pipe or device, which cannot be reread.
    pub fn new(flag: &'static str, path: &Path) -> Option<KeyFile> {
        path.is_file().then(|| KeyFile { flag, path: path.to_owned(), loaded: read(path) })
    }

    /// Describes how the file differs from the loaded key, if it does.
    pub(crate) async fn difference(&self) -> Option<String> {
        static READS: SingleFlight<Content> = SingleFlight::new("key-file");
        let name = format!("{} {}", self.flag, self.path.display());
        let path = self.path.clone();
        let current = READS.run(Dependency::new(Kind::KeyFile, &*name), move || read(&path));
        match timeout(READ_TIMEOUT, current).await.ok()? {
            Ok(current) if current == self.loaded => None,
            Ok(Ok(_)) => Some(format!("{name} has changed since the start")),
            Ok(Err(error)) => Some(format!("{name} cannot be read: {error}")),
            Err(error) => Some(format!("{name} was not checked: {error}")),
        }
    }
}

fn read(path: &Path) -> Content {
    let file = SecretFile::read(path).map_err(|error| error.to_string())?;
    Ok(Sha256::digest(file.bytes()).into())
}
