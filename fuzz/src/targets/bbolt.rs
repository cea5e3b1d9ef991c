//! Fuzzes the reader of bbolt files (etcd's database and snapshots).
//!
//! The input is a list of patches to a valid file, each a page, an offset and some bytes. If the
//! first byte is odd, the meta page checksums are recomputed afterwards.

use std::{
    io::{Cursor, Write},
    sync::LazyLock,
};

use super::Script;
use crate::memory;
use orrery_etcd_format::bbolt::{Database, Error, Writer};

const PAGE_BYTES: usize = 4096;
/// The bytes of a meta page that its checksum covers; the checksum follows them.
const META: std::ops::Range<usize> = 16..72;

/// Name, row count and value size. Covers a branch page, overflow pages and an empty bucket.
const BUCKETS: [(&str, u16, usize); 3] = [("key", 40, 200), ("large", 1, 5000), ("none", 0, 0)];

static FILE: LazyLock<Vec<u8>> = LazyLock::new(|| valid_file().expect("in-memory write"));

fn valid_file() -> std::io::Result<Vec<u8>> {
    let mut writer = Writer::new(Cursor::new(Vec::new()))?;
    for (name, rows, value_bytes) in BUCKETS {
        let mut bucket = writer.bucket(name);
        for row in 0..rows {
            bucket.put(&row.to_be_bytes(), &vec![row as u8; value_bytes])?;
        }
        bucket.finish()?;
    }
    Ok(writer.finish()?.0.into_inner())
}

pub fn run(input: &[u8]) {
    let bytes = patched(Script(input));
    let mut file = tempfile::tempfile().expect("failed to create temp file");
    file.write_all(&bytes).expect("the file is writable");
    let rows = memory::bounded(16 * FILE.len(), || count_rows(&Database::open(file)?));
    if bytes == *FILE {
        assert_eq!(rows.ok(), Some(BUCKETS.iter().map(|(_, rows, _)| usize::from(*rows)).sum()));
    }
}

fn patched(mut script: Script<'_>) -> Vec<u8> {
    let (mut file, mode) = (FILE.clone(), script.byte());
    while !script.is_empty() {
        let page = usize::from(script.byte()) % (FILE.len() / PAGE_BYTES);
        let (offset, count) = (script.number() % PAGE_BYTES, usize::from(script.byte() % 64));
        let dest = file[page * PAGE_BYTES + offset..].iter_mut();
        dest.zip(script.bytes(count)).for_each(|(byte, patch)| *byte = *patch);
    }
    if mode % 2 == 1 {
        for page in file.chunks_mut(PAGE_BYTES).take(2) {
            let mix =
                |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            let fnv = page[META].iter().fold(0xcbf2_9ce4_8422_2325, mix);
            page[META.end..][..8].copy_from_slice(&fnv.to_le_bytes());
        }
    }
    if mode >= 0xc0 {
        file.truncate(file.len() * usize::from(mode - 0xc0) / 64);
    }
    file
}

/// Reads every row of every bucket. Keys must ascend.
fn count_rows(database: &Database) -> Result<usize, Error> {
    let mut count = 0;
    for name in database.buckets()? {
        let mut rows = database.bucket(&name)?.expect("the bucket was listed");
        let mut previous = Vec::new();
        while let Some((key, _)) = rows.next_row()? {
            assert!(key > previous.as_slice(), "keys out of order");
            (previous, count) = (key.to_vec(), count + 1);
        }
    }
    Ok(count)
}

/// Returns no-op patches at the start of each page.
pub fn seeds() -> Vec<Vec<u8>> {
    let patch = |(number, page): (u8, &[u8])| {
        [0, 48].map(|at: u8| [&[1, number, at, 0, 63], &page[at.into()..][..63]].concat())
    };
    (0..).zip(FILE.chunks(PAGE_BYTES)).flat_map(patch).collect()
}
