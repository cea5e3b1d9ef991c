//! Bulk loader for bbolt files. Rows arrive sorted, so each page is filled, written once and never
//! read back. Only one page per tree level is held in memory.
//!
//! The bbolt-rs crate ports the whole database, with mmap and `unsafe` code, and would build the
//! same file through row-by-row transactions and copy-on-write. The reader is hand-written for a
//! different reason: bbolt and its port map the file and trust its contents.

use std::io::{self, Seek, SeekFrom, Write};

use super::{
    BUCKET_BYTES, ELEMENT_BYTES, IS_BUCKET, Meta, PAGE_BYTES, PAGE_HEADER_BYTES, PageType,
    REWRITTEN_BYTES,
};

/// Pages 0 and 1 are the meta pages.
const FREELIST: u64 = 2;
const FIRST_FREE: u64 = 3;

/// Builds a bbolt file. The file is invalid until [`Writer::finish`] writes the meta pages.
pub struct Writer<W> {
    out: W,
    next_page: u64,
    root: Tree,
}

/// Builds one bucket. Keys must be added in strictly ascending order.
pub struct Bucket<'a, W> {
    writer: &'a mut Writer<W>,
    name: String,
    tree: Tree,
    last_key: Option<Vec<u8>>,
}

impl<W: Write + Seek> Writer<W> {
    /// Starts a file in `out`, which must be empty.
    pub fn new(mut out: W) -> io::Result<Writer<W>> {
        out.write_all(&[0; REWRITTEN_BYTES])?;
        let mut writer = Writer { out, next_page: FREELIST, root: Tree::default() };
        writer.page(&Page { kind: PageType::Freelist, elements: Vec::new(), data: Vec::new() })?;
        debug_assert_eq!(writer.next_page, FIRST_FREE);
        Ok(writer)
    }

    /// Starts a bucket. Buckets must be added in name order.
    pub fn bucket(&mut self, name: &str) -> Bucket<'_, W> {
        Bucket { writer: self, name: name.to_owned(), tree: Tree::default(), last_key: None }
    }

    /// Completes the file, and returns it with its size in bytes.
    pub fn finish(mut self) -> io::Result<(W, u64)> {
        let root = std::mem::take(&mut self.root).finish(&mut self)?;
        let pages = self.next_page;
        self.out.seek(SeekFrom::Start(0))?;
        for txid in [2, 1] {
            let page_bytes = u32::try_from(PAGE_BYTES).expect("page size fits in u32");
            let meta = Meta { page_bytes, root, freelist: FREELIST, pages, txid };
            let mut page = header(txid % 2, PageType::Meta, 0, 0);
            page.extend(meta.encode());
            page.resize(PAGE_BYTES, 0);
            self.out.write_all(&page)?;
        }
        self.out.flush()?;
        Ok((self.out, pages * PAGE_BYTES as u64))
    }

    /// Appends a page and returns its id.
    fn page(&mut self, page: &Page) -> io::Result<u64> {
        let id = self.next_page;
        let pages = page.bytes().div_ceil(PAGE_BYTES);
        let count = u16::try_from(page.elements.len()).map_err(|_| too_large("a page"))?;
        let overflow = u32::try_from(pages - 1).map_err(|_| too_large("a page"))?;
        let mut bytes = header(id, page.kind, count, overflow);
        // Key offsets are relative to the element.
        let mut pos = page.elements.len() * ELEMENT_BYTES;
        for element in &page.elements {
            let offset = u32::try_from(pos).map_err(|_| too_large("a page"))?;
            element.encode(offset, &mut bytes);
            pos = pos - ELEMENT_BYTES + element.data_bytes();
        }
        self.out.write_all(&bytes)?;
        self.out.write_all(&page.data)?;
        let written = bytes.len() + page.data.len();
        self.out.write_all(&vec![0; pages * PAGE_BYTES - written])?;
        self.next_page += pages as u64;
        Ok(id)
    }
}

impl<W: Write + Seek> Bucket<'_, W> {
    /// Appends a row. Fails with `InvalidInput` if the key is empty or out of order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.is_empty() || self.last_key.as_deref().is_some_and(|last_key| last_key >= key) {
            let message = format!("bucket {}: key is empty or out of order", self.name);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let last_key = self.last_key.get_or_insert_default();
        last_key.clear();
        last_key.extend_from_slice(key);
        self.tree.put(self.writer, 0, key, value)
    }

    pub fn finish(self) -> io::Result<()> {
        let root = self.tree.finish(self.writer)?;
        let mut value = [0; BUCKET_BYTES];
        value[..8].copy_from_slice(&root.to_le_bytes());
        let mut buckets = std::mem::take(&mut self.writer.root);
        buckets.put(self.writer, IS_BUCKET, self.name.as_bytes(), &value)?;
        self.writer.root = buckets;
        Ok(())
    }
}

/// The open page at each level of a bucket's tree, leaf level first.
#[derive(Default)]
struct Tree {
    levels: Vec<Page>,
}

impl Tree {
    fn put<W: Write + Seek>(
        &mut self,
        writer: &mut Writer<W>,
        flags: u32,
        key: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        let (key_bytes, value_bytes) = (checked_len(key)?, checked_len(value)?);
        let element = Element::Leaf { flags, key_bytes, value_bytes };
        self.push(writer, 0, element, key, value)
    }

    /// Adds an element to the open page at `level`, flushing the page first if it is full.
    fn push<W: Write + Seek>(
        &mut self,
        writer: &mut Writer<W>,
        level: usize,
        element: Element,
        key: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        if self.levels.len() == level {
            let kind = if level == 0 { PageType::Leaf } else { PageType::Branch };
            self.levels.push(Page { kind, elements: Vec::new(), data: Vec::new() });
        }
        if self.levels[level].is_full(&element) {
            self.flush(writer, level)?;
        }
        let page = &mut self.levels[level];
        page.elements.push(element);
        page.data.extend_from_slice(key);
        page.data.extend_from_slice(value);
        Ok(())
    }

    /// Writes the open page at `level` and adds it to its parent.
    fn flush<W: Write + Seek>(&mut self, writer: &mut Writer<W>, level: usize) -> io::Result<()> {
        let page = &mut self.levels[level];
        let id = writer.page(page)?;
        let first = page.first_key().to_vec();
        page.elements.clear();
        page.data.clear();
        let element = Element::Branch { key_bytes: checked_len(&first)?, id };
        self.push(writer, level + 1, element, &first, &[])
    }

    /// Flushes the remaining pages and returns the root page id.
    fn finish<W: Write + Seek>(mut self, writer: &mut Writer<W>) -> io::Result<u64> {
        if self.levels.is_empty() {
            let empty = Page { kind: PageType::Leaf, elements: Vec::new(), data: Vec::new() };
            return writer.page(&empty);
        }
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.flush(writer, level)?;
            level += 1;
        }
        let top = &self.levels[level];
        match top.elements.as_slice() {
            [Element::Branch { id, .. }] => Ok(*id),
            _ => writer.page(top),
        }
    }
}

/// A page that is being filled.
struct Page {
    kind: PageType,
    elements: Vec<Element>,
    /// Keys and values of all elements.
    data: Vec<u8>,
}

enum Element {
    Leaf { flags: u32, key_bytes: u32, value_bytes: u32 },
    Branch { key_bytes: u32, id: u64 },
}

impl Page {
    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    /// Returns true if `element` must go to the next page. A branch holds at least 2 elements, so
    /// that each level is narrower than the one below.
    fn is_full(&self, element: &Element) -> bool {
        let min_len = match self.kind {
            PageType::Branch => 2,
            PageType::Leaf | PageType::Meta | PageType::Freelist => 1,
        };
        self.elements.len() >= min_len
            && self.bytes() + ELEMENT_BYTES + element.data_bytes() > PAGE_BYTES
    }

    fn first_key(&self) -> &[u8] {
        let bytes = match self.elements.first() {
            Some(Element::Leaf { key_bytes, .. } | Element::Branch { key_bytes, .. }) => *key_bytes,
            None => 0,
        };
        &self.data[..bytes as usize]
    }
}

impl Element {
    /// Returns the size of the key and value.
    fn data_bytes(&self) -> usize {
        match self {
            Self::Leaf { key_bytes, value_bytes, .. } => {
                *key_bytes as usize + *value_bytes as usize
            }
            Self::Branch { key_bytes, .. } => *key_bytes as usize,
        }
    }

    /// Appends the element to `out`. `offset` is the distance from the element to its key.
    fn encode(&self, offset: u32, out: &mut Vec<u8>) {
        let words = match self {
            Self::Leaf { flags, key_bytes, value_bytes } => {
                [*flags, offset, *key_bytes, *value_bytes]
            }
            Self::Branch { key_bytes, id } => {
                let [low, high] = [*id as u32, (*id >> 32) as u32];
                [offset, *key_bytes, low, high]
            }
        };
        words.into_iter().for_each(|word| out.extend(word.to_le_bytes()));
    }
}

fn header(id: u64, kind: PageType, count: u16, overflow: u32) -> Vec<u8> {
    let mut header = Vec::with_capacity(PAGE_BYTES);
    header.extend(id.to_le_bytes());
    header.extend((kind as u16).to_le_bytes());
    header.extend(count.to_le_bytes());
    header.extend(overflow.to_le_bytes());
    header
}

fn checked_len(part: &[u8]) -> io::Result<u32> {
    // bbolt's own limit.
    const BYTES_MAX: usize = i32::MAX as usize - 2;
    if part.len() > BYTES_MAX {
        return Err(too_large("a key or value"));
    }
    Ok(part.len() as u32)
}

fn too_large(item: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{item} exceeds bbolt's size limit"))
}
