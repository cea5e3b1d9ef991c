//! Tracks the formats that this binary supports, and the format recorded in the data directory.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use orrery_proto::Format;
use orrery_storage::off_thread;

/// Durably records that the data directory may contain data of a format, so that binaries without
/// that format refuse to open it.
pub type PersistFormat = Arc<dyn Fn(Format) -> io::Result<()> + Send + Sync>;

/// The format state of one member. Cheap to clone.
#[derive(Clone)]
pub struct Formats {
    newest: Format,
    oldest_peer: Format,
    persisted: Arc<AtomicU16>,
    persist: PersistFormat,
}

impl Formats {
    /// Creates the state for a binary that supports up to `newest`, with `persisted` on disk.
    pub fn new(newest: Format, persisted: Format, persist: PersistFormat) -> Formats {
        let persisted = Arc::new(AtomicU16::new(persisted.0));
        Formats { newest, oldest_peer: Format::FIRST, persisted, persist }
    }

    /// Refuses peers that do not support `format`.
    pub fn with_oldest_peer(self, format: Format) -> Formats {
        Formats { oldest_peer: format, ..self }
    }

    /// Returns whether this member works with a peer whose newest format is `newest`.
    pub(crate) fn admits_peer(&self, newest: Format) -> bool {
        newest.max(Format::FIRST) >= self.oldest_peer
    }

    /// Returns the newest format that this binary supports.
    pub fn newest(&self) -> Format {
        self.newest
    }

    /// Returns the format recorded on disk: the newest that peers may have sent or may send.
    pub fn persisted(&self) -> Format {
        Format(self.persisted.load(Ordering::Acquire))
    }

    /// Durably records that data of `format` may arrive.
    ///
    /// # Errors
    /// Fails if the format is unsupported or the write fails.
    pub async fn prepare(&self, format: Format) -> io::Result<()> {
        if format <= self.persisted() {
            return Ok(());
        }
        self.check(format)?;
        let persist = self.persist.clone();
        off_thread(move || persist(format)).await?;
        self.persisted.fetch_max(format.0, Ordering::AcqRel);
        Ok(())
    }

    /// # Errors
    /// Fails if this binary does not support `format`.
    pub fn check(&self, format: Format) -> io::Result<()> {
        if format <= self.newest {
            return Ok(());
        }
        let message = format!(
            "format {format} is from a newer release; this release supports up to {}",
            self.newest
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

/// For tests; persists nothing.
impl Default for Formats {
    fn default() -> Formats {
        Formats::new(Format::NEWEST, Format::FIRST, Arc::new(|_| Ok(())))
    }
}

impl fmt::Debug for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "formats up to {}, {} persisted", self.newest, self.persisted())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn format_is_persisted_once_before_use() {
        let written: Arc<Mutex<Vec<Format>>> = Arc::default();
        let persist = {
            let written = written.clone();
            move |format| {
                if written.lock().unwrap().len() == 1 {
                    return Err(io::Error::other("the disk is full"));
                }
                written.lock().unwrap().push(format);
                Ok(())
            }
        };
        let formats = Formats::new(Format(5), Format(3), Arc::new(persist));
        formats.prepare(Format(3)).await.unwrap();
        assert_eq!(*written.lock().unwrap(), []);
        for _ in 0..2 {
            formats.prepare(Format(4)).await.unwrap();
        }
        assert_eq!(
            (formats.persisted(), written.lock().unwrap().clone()),
            (Format(4), vec![Format(4)])
        );
        formats.prepare(Format(5)).await.unwrap_err();
        assert_eq!(formats.persisted(), Format(4), "the write failed");
        let error = formats.prepare(Format(6)).await.unwrap_err().to_string();
        assert_eq!(error, "format 6 is from a newer release; this release supports up to 5");
    }
}
