//! Tracks the formats that this binary supports, and the format recorded in the data directory.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use crate::storage::off_thread;
use base::types::Format;

/// Durably records that the data directory may contain data of a format, so that binaries without
/// that format refuse to open it.
pub type Note = Arc<dyn Fn(Format) -> io::Result<()> + Send + Sync>;

/// The format state of one member. Cheap to clone.
#[derive(Clone)]
pub struct Formats {
    newest: Format,
    noted: Arc<AtomicU16>,
    note: Note,
}

impl Formats {
    /// Creates the state for a binary that supports up to `newest`, with `persisted` on disk.
    pub fn new(newest: Format, noted: Format, note: Note) -> Formats {
        Formats { newest, noted: Arc::new(AtomicU16::new(noted.0)), note }
    }

    /// Returns the newest format that this binary supports.
    pub fn newest(&self) -> Format {
        self.newest
    }

    /// Returns the format recorded on disk: the newest that peers may have sent or may send.
    pub fn noted(&self) -> Format {
        Format(self.noted.load(Ordering::Acquire))
    }

    /// Durably records that data of `format` may arrive.
    ///
    /// # Errors
    /// Fails if the format is unsupported or the write fails.
    pub async fn expect(&self, format: Format) -> io::Result<()> {
        if format <= self.noted() {
            return Ok(());
        }
        self.check(format)?;
        let note = self.note.clone();
        off_thread(move || note(format)).await?;
        self.noted.fetch_max(format.0, Ordering::AcqRel);
        Ok(())
    }

    /// # Errors
    /// Fails if this binary does not support `format`.
    pub fn check(&self, format: Format) -> io::Result<()> {
        if format <= self.newest {
            return Ok(());
        }
        let text = format!(
            "format {format} is from a newer release; this release supports up to {}",
            self.newest
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, text))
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
        write!(f, "formats up to {}, {} persisted", self.newest, self.noted())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn a_format_is_noted_once_and_before_anybody_hears_of_it() {
        let written: Arc<Mutex<Vec<Format>>> = Arc::default();
        let note = {
            let written = written.clone();
            move |format| {
                if written.lock().unwrap().len() == 1 {
                    return Err(io::Error::other("the disk is full"));
                }
                written.lock().unwrap().push(format);
                Ok(())
            }
        };
        let formats = Formats::new(Format(5), Format(3), Arc::new(note));
        formats.expect(Format(3)).await.unwrap();
        assert_eq!(*written.lock().unwrap(), []);
        for _ in 0..2 {
            formats.expect(Format(4)).await.unwrap();
        }
        assert_eq!(
            (formats.noted(), written.lock().unwrap().clone()),
            (Format(4), vec![Format(4)])
        );
        formats.expect(Format(5)).await.unwrap_err();
        assert_eq!(formats.noted(), Format(4), "the write failed");
        let error = formats.expect(Format(6)).await.unwrap_err().to_string();
        assert_eq!(error, "format 6 is from a newer release; this release supports up to 5");
    }
}
