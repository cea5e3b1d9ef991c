//! Lists keys one level at a time, as if `/` separated directories. Costs one seek per entry,
//! however many keys a directory has.

use bytes::Bytes;

use super::{
    Error, View,
    index::{self, LiveKeys},
};
use orrery_proto::mvccpb::KeyValue;
use orrery_types::KeyRange;

/// One page of the keys under a prefix.
#[derive(Debug, Default, PartialEq)]
pub struct Directory {
    /// The key that equals the prefix, with its value.
    pub own: Option<KeyValue>,
    pub entries: Vec<DirectoryEntry>,
    /// Where the next page starts.
    pub next: Option<Bytes>,
}

#[derive(Debug, PartialEq)]
pub enum DirectoryEntry {
    /// A longer prefix, which ends with `/`.
    Prefix(Bytes),
    /// A key without its value.
    Key(KeyValue),
}

impl View {
    /// Returns up to `limit` entries under `prefix`, starting at `from`.
    pub fn directory(&self, prefix: &[u8], from: Bytes, limit: usize) -> Result<Directory, Error> {
        let rows = &self.snapshot;
        let revision = self.revision();
        let own =
            index::live(rows, prefix, revision)?.map(|version| version.read(rows)).transpose()?;
        let mut directory = Directory { own, ..Directory::default() };
        let mut start = from.max([prefix, b"\0"].concat().into());
        loop {
            let mut keys = LiveKeys::new(rows, &KeyRange::From(start), revision)?;
            let Some(version) = keys.step()? else { return Ok(directory) };
            let key = keys.key()?;
            let Some(rest) = key.strip_prefix(prefix) else { return Ok(directory) };
            if directory.entries.len() == limit {
                return Ok(Directory { next: Some(key), ..directory });
            }
            let (entry, next) = match rest.iter().position(|byte| *byte == b'/') {
                Some(slash) => {
                    let end = prefix.len() + slash;
                    // `0` is the byte after `/`.
                    (DirectoryEntry::Prefix(key.slice(..=end)), [&key[..end], b"0"].concat())
                }
                None => {
                    (DirectoryEntry::Key(version.key_only(key.clone())), [&key[..], b"\0"].concat())
                }
            };
            directory.entries.push(entry);
            start = next.into();
        }
    }
}
