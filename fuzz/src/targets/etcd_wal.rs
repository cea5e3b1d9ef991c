//! Fuzzes the etcd WAL reader used by `--adopt-etcd-data`.
//!
//! The input is the index to read after, then a script that writes the files. Records get valid
//! checksums so that their contents are parsed; other opcodes add raw bytes.

mod server {
    use std::path::Path;

    use orrery_etcd_format::wal;

    /// Returns the entry indexes and the commit index.
    pub(super) fn read(dir: &Path, after: u64) -> Option<(Vec<u64>, u64)> {
        let wal = wal::read(dir, after).ok()?;
        Some((wal.entries.iter().map(|entry| entry.index).collect(), wal.commit))
    }
}

use std::fs;

use prost::Message;

use super::Script;
use crate::memory;
use orrery_proto::etcddisk::{Entry, HardState, Record, Snapshot};

/// Script opcodes. 1 to 5 write a record of that type.
const METADATA: u8 = 1;
const ENTRY: u8 = 2;
const STATE: u8 = 3;
const CRC: u8 = 4;
const SNAPSHOT: u8 = 5;
const NEXT_FILE: u8 = 6;
const RAW: u8 = 7;
const ZEROS: u8 = 8;
const TRUNCATE: u8 = 9;

const FILES_MAX: usize = 4;

/// Covers the reader's buffer and the records of a short input.
const MEMORY_BYTES_MAX: usize = 4 << 20;

pub fn run(input: &[u8]) {
    let mut script = Script(input);
    let after = index(script.byte());
    let dir = tempfile::tempdir().expect("failed to create temp dir");
    for ((seq, first), content) in files(script) {
        let path = dir.path().join(format!("{seq:016x}-{first:016x}.wal"));
        fs::write(path, content).expect("the directory is writable");
    }
    let read = memory::bounded(MEMORY_BYTES_MAX, || server::read(dir.path(), after));
    let Some((indexes, commit)) = read else { return };
    let mut last = after;
    for index in indexes {
        assert_eq!(Some(index), last.checked_add(1), "the entries have a gap");
        last = index;
    }
    assert!(commit <= last, "a committed entry is missing");
}

/// Maps a byte to a small index or one near `u64::MAX`.
fn index(byte: u8) -> u64 {
    if byte < 250 { byte.into() } else { u64::MAX - u64::from(u8::MAX - byte) }
}

/// Returns each file's `(sequence, first index)` and content.
fn files(mut script: Script<'_>) -> Vec<((u64, u64), Vec<u8>)> {
    let (mut files, mut name, mut content, mut crc) = (Vec::new(), (0, 0), Vec::new(), 0);
    while !script.is_empty() {
        let (step, count) = (script.byte() % (TRUNCATE + 1), script.byte());
        match step {
            NEXT_FILE if files.len() + 1 < FILES_MAX => {
                files.push((name, std::mem::take(&mut content)));
                name = (index(count), index(script.byte()));
            }
            RAW => content.extend(script.bytes(count.into())),
            ZEROS => content.resize(content.len() + 4 * usize::from(count), 0),
            TRUNCATE => content.truncate(content.len().saturating_sub(count.into())),
            kind => {
                let data = script.bytes(count.into());
                if kind != CRC {
                    crc = crc32c::crc32c_append(crc, data);
                }
                let record = Record { r#type: kind.into(), crc, data: data.to_vec().into() };
                append(&record.encode_to_vec(), &mut content);
            }
        }
    }
    files.push((name, content));
    files
}

fn append(record: &[u8], file: &mut Vec<u8>) {
    let padding = record.len().next_multiple_of(8) - record.len();
    let flag = if padding > 0 { (0x80 | padding as u64) << 56 } else { 0 };
    file.extend((flag | record.len() as u64).to_le_bytes());
    file.extend(record);
    file.resize(file.len() + padding, 0);
}

/// Returns a two-file WAL in which a later leader overwrote an entry, with several tails.
pub fn seeds() -> Vec<Vec<u8>> {
    let step = |kind: u8, data: Vec<u8>| [vec![kind, data.len() as u8], data].concat();
    let entry = |term, index| {
        step(ENTRY, Entry { term, index, data: "put".into(), ..Entry::default() }.encode_to_vec())
    };
    let log = [
        step(CRC, Vec::new()),
        step(METADATA, vec![8, 1, 16, 2]),
        step(SNAPSHOT, Snapshot { index: 0, term: 0 }.encode_to_vec()),
        [entry(1, 1), entry(1, 2), entry(1, 3)].concat(),
        vec![NEXT_FILE, 1, 4],
        step(CRC, Vec::new()),
        [entry(2, 3), entry(2, 4)].concat(),
        step(STATE, HardState { term: 2, vote: 1, commit: 3 }.encode_to_vec()),
    ]
    .concat();
    let tails = [vec![], vec![TRUNCATE, 5], vec![TRUNCATE, 12, ZEROS, 255], entry(2, u64::MAX)];
    let inputs = |after: u8| tails.each_ref().map(|end| [&[after][..], &log, end].concat());
    [0, 2, 4, 254].into_iter().flat_map(inputs).collect()
}
