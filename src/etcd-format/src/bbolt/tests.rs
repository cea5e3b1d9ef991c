//! Round-trip and corruption tests for the bbolt reader and writer.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Cursor, Write},
};

use proptest::prelude::*;

use super::*;

type Content = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

fn encode(content: &Content) -> Vec<u8> {
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    for (name, rows) in content {
        let mut bucket = writer.bucket(name);
        for (key, value) in rows {
            bucket.put(key, value).unwrap();
        }
        bucket.finish().unwrap();
    }
    let (out, size) = writer.finish().unwrap();
    assert_eq!(out.get_ref().len() as u64, size);
    out.into_inner()
}

fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn read(bytes: &[u8]) -> Result<Content, Error> {
    let database = Database::open(file(bytes))?;
    let mut content = Content::new();
    for name in database.buckets()? {
        let name = String::from_utf8_lossy(&name).into_owned();
        let rows = database.load_bucket(&name)?;
        content.insert(name, rows);
    }
    Ok(content)
}

fn numbered_rows(rows: u32, value: &[u8]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    (0..rows).map(|number| (number.to_be_bytes().to_vec(), value.to_vec())).collect()
}

/// Returns buckets of every shape: empty, single leaf, overflow pages, and a 3-level tree.
fn content() -> Content {
    Content::from([
        ("empty".into(), BTreeMap::new()),
        ("large".into(), numbered_rows(3, &[7; 100_000])),
        ("long keys".into(), (0..9).map(|i| (vec![i; 5000], vec![])).collect()),
        ("one".into(), numbered_rows(1, b"value")),
        ("tall".into(), numbered_rows(30_000, &[1; 40])),
    ])
}

#[test]
fn round_trip() {
    let content = content();
    assert_eq!(read(&encode(&content)).unwrap(), content);
    assert_eq!(read(&encode(&Content::new())).unwrap(), Content::new());
}

#[test]
fn ignores_trailing_checksum() {
    let mut bytes = encode(&content());
    let size = bytes.len() as u64;
    bytes.extend([9; 32]);
    assert_eq!(Database::open(file(&bytes)).unwrap().size(), size);
    assert_eq!(read(&bytes).unwrap(), content());
}

#[test]
fn tolerates_one_corrupt_meta() {
    let bytes = encode(&content());
    for meta in 0..2 {
        let mut bytes = bytes.clone();
        bytes[meta * PAGE_BYTES + PAGE_HEADER_BYTES + 20] ^= 1;
        assert_eq!(read(&bytes).unwrap(), content());
    }
}

#[test]
fn rejects_invalid_file_with_bbolt_errors() {
    let error = |bytes: &[u8]| read(bytes).unwrap_err().to_string();
    assert_eq!(error(b""), "invalid database");
    assert_eq!(error(&[7; 10_000]), "invalid database");
    let bytes = encode(&content());
    assert_eq!(error(&bytes[..bytes.len() - PAGE_BYTES]), "file is truncated");
    let corrupt = |pos: usize| {
        let mut bytes = bytes.clone();
        bytes[PAGE_HEADER_BYTES + pos] ^= 1;
        bytes[PAGE_BYTES + PAGE_HEADER_BYTES + pos] ^= 1;
        error(&bytes)
    };
    assert_eq!([corrupt(4), corrupt(60)], ["version mismatch", "checksum error"]);
}

#[test]
fn rejects_unsorted_keys() {
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    let mut bucket = writer.bucket("b");
    bucket.put(b"b", b"").unwrap();
    for key in [&b"b"[..], b"a", b""] {
        assert_eq!(bucket.put(key, b"").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}

/// Makes each branch page its own child.
#[test]
fn detects_page_cycles() {
    let content = Content::from([("tall".into(), numbered_rows(30_000, &[1; 40]))]);
    let bytes = encode(&content);
    let pages = bytes.chunks(PAGE_BYTES).enumerate();
    let branches: Vec<usize> = pages
        .filter(|(_, page)| u16_at(page, 8) == Some(PageType::Branch as u16))
        .map(|(number, _)| number)
        .collect();
    assert!(branches.len() > 2);
    for number in branches {
        let mut bytes = bytes.clone();
        for element in 0..3 {
            let pos = number * PAGE_BYTES + PAGE_HEADER_BYTES + element * ELEMENT_BYTES + 8;
            bytes[pos..pos + 8].copy_from_slice(&(number as u64).to_le_bytes());
        }
        read(&bytes).unwrap_err();
    }
}

proptest! {
    /// Corrupt bytes may yield an error or different rows, but never a panic or an endless scan.
    #[test]
    fn corruption_never_panics(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let content = Content::from([
            ("empty".into(), BTreeMap::new()),
            ("large".into(), numbered_rows(2, &[7; 9000])),
            ("tall".into(), numbered_rows(400, &[1; 60])),
        ]);
        let mut bytes = encode(&content);
        for (pos, byte) in changes {
            let pos = pos.index(bytes.len());
            bytes[pos] = byte;
        }
        let _ = read(&bytes);
    }

    #[test]
    fn round_trip_arbitrary_rows(
        rows in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 1..40),
            prop::collection::vec(any::<u8>(), 0..300),
            0..200,
        ),
    ) {
        let content = Content::from([("b".into(), rows)]);
        prop_assert_eq!(read(&encode(&content)).unwrap(), content);
    }

    #[test]
    fn rejects_garbage(bytes in prop::collection::vec(any::<u8>(), 0..9000)) {
        prop_assert!(read(&bytes).is_err());
    }
}
