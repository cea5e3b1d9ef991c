//! An in-memory file system with fault injection and simulated power loss.
//!
//! It is harsher than a real one. After [`FaultyFs::lose_power`], each sector independently holds
//! any content it had since the last successful sync, and each unsynced directory operation may be
//! lost. After a failed sync, unsynced bytes remain readable, but no later sync makes them durable
//! unless they are rewritten. Behaviour is deterministic given the seed and the call order.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use nix::errno::Errno;

use super::{File, FileSystem};

/// The unit of atomic disk writes.
const SECTOR_BYTES: usize = 512;

/// A fault to inject. All but [`Fault::PowerLoss`] affect a single operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Fails with EIO and has no effect.
    Io,
    /// Fails with ENOSPC and has no effect.
    NoSpace,
    /// Fails with EIO after writing a random subset of the sectors.
    Torn,
    /// Like `Torn`, and all later operations fail until [`FaultyFs::lose_power`].
    PowerLoss,
}

/// A handle to an in-memory file system. Clones refer to the same files.
#[derive(Clone)]
pub struct FaultyFs(Arc<Mutex<Disk>>);

#[derive(Clone, Default)]
struct Disk {
    rng: u64,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<PathBuf, u64>,
    /// The directory entries that have been synced.
    durable_names: BTreeMap<PathBuf, u64>,
    pending_names: Vec<(PathBuf, NameChange)>,
    /// Number of mutating operations so far.
    operations: u64,
    fault: Option<(u64, Fault)>,
    /// True if the operation that just failed must be partially applied.
    torn: bool,
    powered: bool,
    limit: Option<u64>,
    /// Number of power losses so far. Handles from an earlier boot are invalid.
    boots: u64,
}

#[derive(Default, Clone)]
struct Inode {
    content: Vec<u8>,
    /// Number of open handles in the current boot.
    handles: u32,
    durable_size: usize,
    /// The durable contents of each dirty sector.
    originals: BTreeMap<usize, Vec<u8>>,
    /// Unsynced writes, oldest first.
    writes: Vec<(usize, Vec<u8>)>,
    /// Sectors that a failed sync left clean in the page cache but stale on disk.
    stuck: BTreeSet<usize>,
}

#[derive(Clone)]
enum NameChange {
    Create(u64),
    RenameTo(PathBuf),
    Remove,
}

struct Handle {
    disk: FaultyFs,
    inode: u64,
    boot: u64,
}

impl FaultyFs {
    pub fn new(seed: u64) -> FaultyFs {
        FaultyFs(Arc::new(Mutex::new(Disk { rng: seed, powered: true, ..Disk::default() })))
    }

    /// Returns the number of mutating operations so far. Reads, listings and opens are not counted.
    pub fn operations(&self) -> u64 {
        self.disk().operations
    }

    /// Injects `fault` after this many more mutating operations; 0 fails the next one.
    pub fn fail_after(&self, operations: u64, fault: Fault) {
        let mut disk = self.disk();
        disk.fault = Some((disk.operations + operations, fault));
    }

    /// Cancels a pending fault set by [`Self::fail_after`].
    pub fn clear_fault(&self) {
        self.disk().fault = None;
    }

    /// Returns false if a [`Fault::PowerLoss`] has occurred in the current boot.
    pub fn has_power(&self) -> bool {
        self.disk().powered
    }

    /// Limits the total size of all files. Growth beyond it fails with ENOSPC.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.disk().limit = bytes;
    }

    /// Simulates power loss and a reboot: randomly drops unsynced data and invalidates all handles.
    pub fn lose_power(&self) {
        let disk = &mut *self.disk();
        disk.boots += 1;
        disk.powered = true;
        disk.fault = None;
        for (path, change) in std::mem::take(&mut disk.pending_names) {
            if next_random(&mut disk.rng).is_multiple_of(2) {
                apply(&mut disk.durable_names, &path, change);
            }
        }
        disk.names = disk.durable_names.clone();
        for inode in disk.inodes.values_mut() {
            inode.lose_power(&mut disk.rng);
        }
        disk.collect_garbage();
    }

    /// Returns a file's current contents, including unsynced writes.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let disk = self.disk();
        disk.names.get(path).map(|inode| disk.inodes[inode].content.clone())
    }

    /// Durably creates or replaces a file.
    pub fn set_content(&self, path: &Path, content: Vec<u8>) {
        let mut disk = self.disk();
        let inode = disk.next_inode;
        disk.next_inode += 1;
        let durable_size = content.len();
        disk.inodes.insert(inode, Inode { content, durable_size, ..Inode::default() });
        disk.names.insert(path.to_owned(), inode);
        disk.durable_names.insert(path.to_owned(), inode);
    }

    /// Returns an independent copy with the same unsynced data and RNG state.
    pub fn fork(&self) -> FaultyFs {
        let disk = self.disk();
        let mut fork = disk.clone();
        for inode in fork.inodes.values_mut() {
            inode.handles = 0;
        }
        FaultyFs(Arc::new(Mutex::new(fork)))
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().expect("lock poisoned")
    }

    fn handle(&self, disk: &mut Disk, ino: u64) -> Arc<dyn File> {
        let boot = disk.boots;
        if let Some(inode) = disk.inodes.get_mut(&ino) {
            inode.handles += 1;
        }
        Arc::new(Handle { disk: self.clone(), inode: ino, boot })
    }
}

impl FileSystem for FaultyFs {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        // Directories are implicit.
        self.disk().check_power()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.disk();
        disk.check_power()?;
        let names = disk.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(names.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut disk = self.disk();
        disk.check_power()?;
        let inode = *disk.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(&mut disk, inode))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut disk = self.disk();
        disk.begin_op()?;
        if disk.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = disk.next_inode;
        disk.next_inode += 1;
        disk.inodes.insert(inode, Inode::default());
        disk.change_name(path, NameChange::Create(inode));
        Ok(self.handle(&mut disk, inode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        disk.begin_op()?;
        if !disk.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        disk.change_name(from, NameChange::RenameTo(to.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        disk.begin_op()?;
        if !disk.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        disk.change_name(path, NameChange::Remove);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let disk = &mut *self.disk();
        disk.begin_op()?;
        for (path, change) in std::mem::take(&mut disk.pending_names) {
            if path.parent() == Some(dir) {
                apply(&mut disk.durable_names, &path, change);
            } else {
                disk.pending_names.push((path, change));
            }
        }
        Ok(())
    }

    fn random(&self) -> u64 {
        next_random(&mut self.disk().rng)
    }
}

impl File for Handle {
    fn size(&self) -> io::Result<u64> {
        self.read(|inode| Ok(inode.content.len() as u64))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let mut disk = self.disk.disk();
        disk.begin_op()?;
        let extra = (size as usize).saturating_sub(self.inode(&mut disk)?.content.len());
        disk.check_space(extra)?;
        let inode = self.inode(&mut disk)?;
        inode.content.resize(inode.content.len() + extra, 0);
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let mut disk = self.disk.disk();
        disk.begin_op()?;
        self.inode(&mut disk)?.truncate(size as usize);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(|inode| {
            let offset = offset as usize;
            let bytes = inode.content.get(offset..offset + buffer.len());
            buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let disk = &mut *self.disk.disk();
        let result = disk.begin_op();
        let torn = disk.torn;
        let mut rng = disk.rng;
        let inode = self.inode(disk)?;
        if torn {
            inode.write_torn(bytes, offset as usize, &mut rng);
        }
        let extra = (offset as usize + bytes.len()).saturating_sub(inode.content.len());
        disk.rng = rng;
        result?;
        disk.check_space(extra)?;
        self.inode(disk)?.write(bytes, offset as usize);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.disk();
        let result = disk.begin_op();
        let inode = self.inode(&mut disk)?;
        match &result {
            Ok(()) => inode.sync(),
            Err(_) => inode.stuck.extend(inode.originals.keys()),
        }
        result
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut disk = self.disk.disk();
        if let Ok(inode) = self.inode(&mut disk) {
            inode.handles -= 1;
        }
        disk.collect_garbage();
    }
}

impl Handle {
    fn inode<'a>(&self, disk: &'a mut Disk) -> io::Result<&'a mut Inode> {
        if self.boot != disk.boots {
            return Err(Errno::EIO.into());
        }
        disk.inodes.get_mut(&self.inode).ok_or(Errno::EIO.into())
    }

    fn read<T>(&self, read: impl FnOnce(&Inode) -> io::Result<T>) -> io::Result<T> {
        let mut disk = self.disk.disk();
        disk.check_power()?;
        read(self.inode(&mut disk)?)
    }
}

impl Disk {
    fn check_power(&self) -> io::Result<()> {
        if self.powered { Ok(()) } else { Err(Errno::EIO.into()) }
    }

    /// Counts a mutating operation, and fails it if a fault is due.
    fn begin_op(&mut self) -> io::Result<()> {
        self.torn = false;
        self.check_power()?;
        let number = self.operations;
        self.operations += 1;
        let Some((_, fault)) = self.fault.take_if(|(due, _)| *due == number) else { return Ok(()) };
        self.torn = matches!(fault, Fault::Torn | Fault::PowerLoss);
        self.powered = fault != Fault::PowerLoss;
        Err(if fault == Fault::NoSpace { Errno::ENOSPC } else { Errno::EIO }.into())
    }

    /// Fails with ENOSPC if `extra` more bytes would exceed the limit.
    fn check_space(&self, extra: usize) -> io::Result<()> {
        let sizes = self.names.values().filter_map(|inode| self.inodes.get(inode));
        let used: usize = sizes.map(|inode| inode.content.len()).sum();
        let full = self.limit.is_some_and(|limit| (used + extra) as u64 > limit);
        if full && extra > 0 { Err(Errno::ENOSPC.into()) } else { Ok(()) }
    }

    /// Frees the files that have neither a name nor an open handle.
    fn collect_garbage(&mut self) {
        let mut named: BTreeSet<_> =
            self.names.values().chain(self.durable_names.values()).collect();
        // A power loss may keep a creation and drop the removal that followed it.
        named.extend(self.pending_names.iter().filter_map(|(_, change)| match change {
            NameChange::Create(inode) => Some(inode),
            NameChange::RenameTo(_) | NameChange::Remove => None,
        }));
        self.inodes.retain(|ino, inode| named.contains(ino) || inode.handles > 0);
    }

    fn change_name(&mut self, path: &Path, change: NameChange) {
        apply(&mut self.names, path, change.clone());
        self.pending_names.push((path.to_owned(), change));
    }
}

fn apply(names: &mut BTreeMap<PathBuf, u64>, path: &Path, change: NameChange) {
    match change {
        NameChange::Create(inode) => {
            names.insert(path.to_owned(), inode);
        }
        NameChange::RenameTo(to) => {
            if let Some(inode) = names.remove(path) {
                names.insert(to, inode);
            }
        }
        NameChange::Remove => {
            names.remove(path);
        }
    }
}

impl Inode {
    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if end > self.content.len() {
            self.content.resize(end, 0);
        }
        for sector in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            self.save_original(sector);
            self.stuck.remove(&sector);
        }
        self.content[offset..end].copy_from_slice(bytes);
        self.writes.push((offset, bytes.to_vec()));
    }

    /// Writes a random subset of the sectors, each as a separate write.
    fn write_torn(&mut self, bytes: &[u8], offset: usize, rng: &mut u64) {
        let end = offset + bytes.len();
        for sector in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let from = (sector * SECTOR_BYTES).max(offset);
            let to = ((sector + 1) * SECTOR_BYTES).min(end);
            if next_random(rng).is_multiple_of(2) && to <= self.content.len() {
                self.write(&bytes[from - offset..to - offset], from);
            }
        }
    }

    fn truncate(&mut self, size: usize) {
        for sector in size / SECTOR_BYTES..self.content.len().div_ceil(SECTOR_BYTES) {
            self.save_original(sector);
        }
        self.content.truncate(size);
    }

    fn save_original(&mut self, sector: usize) {
        let start = sector * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES).min(self.content.len());
        let content = &self.content;
        self.originals.entry(sector).or_insert_with(|| content[start.min(end)..end].to_vec());
    }

    fn sync(&mut self) {
        self.durable_size = self.content.len();
        let Inode { originals, writes, stuck, .. } = self;
        originals.retain(|sector, _| stuck.contains(sector));
        writes.retain(|(offset, bytes)| {
            let mut sectors = offset / SECTOR_BYTES..(offset + bytes.len()).div_ceil(SECTOR_BYTES);
            sectors.any(|sector| stuck.contains(&sector))
        });
    }

    fn lose_power(&mut self, rng: &mut u64) {
        self.handles = 0;
        if next_random(rng).is_multiple_of(2) {
            self.content.resize(self.durable_size, 0);
        }
        // Lose all writes, keep all writes, or decide per sector.
        let mode = next_random(rng) % 4;
        for (sector, original) in std::mem::take(&mut self.originals) {
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            let overlapping: Vec<_> = self
                .writes
                .iter()
                .filter(|(offset, bytes)| *offset < range.end && offset + bytes.len() > range.start)
                .collect();
            let kept = match mode {
                0 => 0,
                1 => overlapping.len(),
                _ => next_random(rng) as usize % (overlapping.len() + 1),
            };
            let mut image = original;
            image.resize(SECTOR_BYTES, 0);
            for (offset, bytes) in &overlapping[..kept] {
                let from = (*offset).max(range.start);
                let to = (offset + bytes.len()).min(range.end);
                image[from - range.start..to - range.start]
                    .copy_from_slice(&bytes[from - offset..to - offset]);
            }
            let end = range.end.min(self.content.len());
            if range.start < end {
                self.content[range.start..end].copy_from_slice(&image[..end - range.start]);
            }
        }
        self.writes.clear();
        self.stuck.clear();
        self.durable_size = self.content.len();
    }
}

/// Returns the next number of the splitmix64 sequence.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
