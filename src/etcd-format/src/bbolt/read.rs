//! bbolt reader. The file is untrusted: lengths are checked before use, keys must ascend, and a
//! scan fails if it visits more pages than the file has.

use std::{collections::BTreeMap, io};

use super::{
    BUCKET_BYTES, ELEMENT_BYTES, Error, IS_BUCKET, META_BYTES, Meta, PAGE_HEADER_BYTES, PageType,
    u16_at, u32_at, u64_at,
};
use orrery_fs::ReadAt;

/// Bounds on the page size, which bbolt takes from the OS.
const PAGE_BYTES_MIN: u32 = 1 << 10;
const PAGE_BYTES_MAX: u32 = 1 << 24;

/// Maximum tree height, far above that of a file filling the largest disk.
const HEIGHT_MAX: usize = 64;

/// An open bbolt file.
#[derive(Debug)]
pub struct Database {
    file: Box<dyn ReadAt>,
    meta: Meta,
}

/// Key and value.
pub type Row<'a> = (&'a [u8], &'a [u8]);

/// A cursor over a bucket's rows in key order.
pub struct Rows<'a> {
    database: &'a Database,
    /// Pages from the root to the current leaf, each with the index of its next element.
    path: Vec<(Page, usize)>,
    /// Number of pages the scan may still visit. Guards against cycles.
    pages_left: u64,
    /// The current row.
    key: Vec<u8>,
    value: Vec<u8>,
    is_bucket: bool,
}

struct Page {
    id: u64,
    kind: PageType,
    count: usize,
    /// Page contents, including the header.
    bytes: Vec<u8>,
}

impl Database {
    /// Opens a bbolt file. Fails with [`Error::NotBbolt`] if neither meta page is valid.
    pub fn open(file: impl ReadAt + 'static) -> Result<Database, Error> {
        let bytes = file.length()?;
        let first = read_meta(&file, 0)?;
        let page_bytes = match first {
            Ok(meta) => meta.page_bytes,
            Err(_) => {
                // The first meta is invalid, so find the page size by probing for the second.
                let mut size = PAGE_BYTES_MIN;
                let has_meta = |size: u32| matches!(read_meta(&file, size.into()), Ok(Ok(_)));
                while size < PAGE_BYTES_MAX && !has_meta(size) {
                    size *= 2;
                }
                size
            }
        };
        let second = read_meta(&file, page_bytes.into())?;
        let meta = match (first, second) {
            (Ok(first), Ok(second)) if second.txid > first.txid => second,
            (Ok(meta), _) | (Err(_), Ok(meta)) => meta,
            (Err(reason), Err(_)) => return Err(Error::NotBbolt(reason)),
        };
        let is_valid_size = meta.page_bytes.is_power_of_two()
            && (PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&meta.page_bytes);
        if !is_valid_size {
            return Err(Error::NotBbolt("invalid database"));
        }
        let database = Database { file: Box::new(file), meta };
        if database.bytes().is_none_or(|needed| needed > bytes) {
            return Err(Error::NotBbolt("file is truncated"));
        }
        Ok(database)
    }

    /// Returns the database size in bytes, excluding any trailing data in the file.
    pub fn size(&self) -> u64 {
        self.bytes().unwrap_or(u64::MAX)
    }

    fn bytes(&self) -> Option<u64> {
        self.meta.pages.checked_mul(self.meta.page_bytes.into())
    }

    /// Returns the names of all buckets, sorted.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        let mut rows = self.rows(self.meta.root)?;
        while rows.advance()? {
            if rows.is_bucket {
                names.push(rows.key.clone());
            }
        }
        Ok(names)
    }

    /// Returns a cursor over a bucket, or `None` if the bucket does not exist.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Rows<'_>>, Error> {
        let mut rows = self.rows(self.meta.root)?;
        while rows.advance()? {
            if rows.is_bucket && rows.key == name {
                return self.open_bucket(&rows.value).map(Some);
            }
        }
        Ok(None)
    }

    /// Loads a small bucket into memory. Returns an empty map if the bucket does not exist.
    pub fn load_bucket(&self, name: &str) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let mut map = BTreeMap::new();
        if let Some(mut rows) = self.bucket(name.as_bytes())? {
            while let Some((key, value)) = rows.next_row()? {
                map.insert(key.to_vec(), value.to_vec());
            }
        }
        Ok(map)
    }

    /// Returns a cursor for an encoded bucket header.
    fn open_bucket(&self, bucket: &[u8]) -> Result<Rows<'_>, Error> {
        let corrupt = Error::Corrupt { page: self.meta.root, reason: "bucket has no root" };
        match u64_at(bucket, 0) {
            Some(0) => {
                let bytes = bucket.get(BUCKET_BYTES..).ok_or(corrupt)?.to_vec();
                let page = Page::parse(0, bytes)?;
                Ok(self.rows_from(page))
            }
            Some(root) if bucket.len() >= BUCKET_BYTES => self.rows(root),
            Some(_) | None => Err(corrupt),
        }
    }

    fn rows(&self, root: u64) -> Result<Rows<'_>, Error> {
        let (page, pages) = self.page(root)?;
        let mut rows = self.rows_from(page);
        rows.pages_left = rows.pages_left.saturating_sub(pages);
        Ok(rows)
    }

    fn rows_from(&self, page: Page) -> Rows<'_> {
        Rows {
            database: self,
            path: vec![(page, 0)],
            pages_left: self.meta.pages,
            key: Vec::new(),
            value: Vec::new(),
            is_bucket: false,
        }
    }

    /// Reads a page with its overflow pages. Also returns the number of pages read.
    fn page(&self, id: u64) -> Result<(Page, u64), Error> {
        let corrupt = |reason| Error::Corrupt { page: id, reason };
        if id >= self.meta.pages {
            return Err(corrupt("page id out of bounds"));
        }
        let page_bytes = u64::from(self.meta.page_bytes);
        let offset = id * page_bytes;
        let mut header = [0; PAGE_HEADER_BYTES];
        self.file.read_exact_at(&mut header, offset)?;
        if u64_at(&header, 0) != Some(id) {
            return Err(corrupt("page id mismatch"));
        }
        let pages = 1 + u64::from(u32_at(&header, 12).unwrap_or(0));
        if pages > self.meta.pages - id {
            return Err(corrupt("overflow extends past end of file"));
        }
        let length = usize::try_from(pages * page_bytes).map_err(|_| corrupt("page too large"))?;
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok((Page::parse(id, bytes)?, pages))
    }
}

/// Reads the meta page at `offset`. The inner error is the reason it is invalid.
fn read_meta(file: &dyn ReadAt, offset: u64) -> Result<Result<Meta, &'static str>, Error> {
    let mut bytes = [0; META_BYTES + 8];
    match file.read_exact_at(&mut bytes, offset + PAGE_HEADER_BYTES as u64) {
        Ok(()) => Ok(Meta::decode(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Err("invalid database")),
        Err(error) => Err(error.into()),
    }
}

impl Rows<'_> {
    /// Returns the next row, or `None` at the end. Skips nested buckets.
    pub fn next_row(&mut self) -> Result<Option<Row<'_>>, Error> {
        while self.advance()? {
            if !self.is_bucket {
                return Ok(Some((&self.key, &self.value)));
            }
        }
        Ok(None)
    }

    /// Advances to the next leaf element. Returns `false` at the end.
    fn advance(&mut self) -> Result<bool, Error> {
        while let Some((page, next)) = self.path.last_mut() {
            if *next == page.count {
                self.path.pop();
                continue;
            }
            let index = *next;
            *next += 1;
            match page.kind {
                PageType::Leaf => {
                    let (flags, key, value) = page.row(index)?;
                    let is_first = self.key.is_empty();
                    if key.is_empty() || (!is_first && key <= self.key.as_slice()) {
                        return Err(page.corrupt("keys out of order"));
                    }
                    self.is_bucket = flags & IS_BUCKET != 0;
                    self.key.clear();
                    self.key.extend_from_slice(key);
                    self.value.clear();
                    self.value.extend_from_slice(value);
                    return Ok(true);
                }
                PageType::Branch => {
                    let child = page.child(index)?;
                    self.descend(child)?;
                }
                PageType::Meta | PageType::Freelist => {
                    return Err(page.corrupt("not a branch or leaf page"));
                }
            }
        }
        Ok(false)
    }

    fn descend(&mut self, child: u64) -> Result<(), Error> {
        let (page, pages) = self.database.page(child)?;
        let left = self.pages_left.checked_sub(pages);
        self.pages_left = left.ok_or_else(|| page.corrupt("multiple references"))?;
        if self.path.len() == HEIGHT_MAX {
            return Err(page.corrupt("tree too deep"));
        }
        self.path.push((page, 0));
        Ok(())
    }
}

impl Page {
    fn parse(id: u64, bytes: Vec<u8>) -> Result<Page, Error> {
        let corrupt = |reason| Error::Corrupt { page: id, reason };
        let (Some(flags), Some(count)) = (u16_at(&bytes, 8), u16_at(&bytes, 10)) else {
            return Err(corrupt("truncated page"));
        };
        let kinds = [PageType::Branch, PageType::Leaf, PageType::Meta, PageType::Freelist];
        let kind = kinds.into_iter().find(|kind| *kind as u16 == flags);
        let kind = kind.ok_or_else(|| corrupt("unknown page type"))?;
        Ok(Page { id, kind, count: count.into(), bytes })
    }

    /// Returns the flags, key and value of a leaf element.
    fn row(&self, index: usize) -> Result<(u32, &[u8], &[u8]), Error> {
        let start = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        let word = |n: usize| {
            u32_at(&self.bytes, start + n * 4).ok_or_else(|| self.corrupt("truncated page"))
        };
        let (flags, offset) = (word(0)?, word(1)? as usize);
        let (key_bytes, value_bytes) = (word(2)? as usize, word(3)? as usize);
        let data = self.bytes.get(start + offset..).unwrap_or_default();
        let data = data.get(..key_bytes + value_bytes);
        let data = data.ok_or_else(|| self.corrupt("row out of bounds"))?;
        let (key, value) = data.split_at(key_bytes);
        Ok((flags, key, value))
    }

    /// Returns the child page id of a branch element.
    fn child(&self, index: usize) -> Result<u64, Error> {
        let start = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        u64_at(&self.bytes, start + 8).ok_or_else(|| self.corrupt("truncated page"))
    }

    fn corrupt(&self, reason: &'static str) -> Error {
        Error::Corrupt { page: self.id, reason }
    }
}
