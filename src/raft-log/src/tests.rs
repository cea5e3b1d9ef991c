//! Scenario tests of the Raft log. Randomized tests are in `tests/pure/log_faults.rs`.

use std::{
    path::Path,
    sync::{Mutex, mpsc},
};

use futures::{FutureExt, executor::LocalPool, task::LocalSpawnExt};

use super::*;

const DIR: &str = "/log";

fn options(cache_bytes: usize) -> Options {
    Options { marker_dir: Some("/".into()), ..Options::new(DIR, 4096, cache_bytes) }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { term, node: 1, index }
}

fn entry(term: u64, index: u64, size: usize) -> Entry {
    let payload = Bytes::from(vec![term as u8 ^ index as u8; size]);
    Entry { id: id(term, index), kind: EntryKind::Command, payload }
}

/// An in-memory log whose writer is driven manually.
struct TestLog {
    log: Log,
    pool: LocalPool,
    results: Arc<Mutex<Vec<io::Result<()>>>>,
}

impl TestLog {
    fn open(fs: &FaultyFs, options: Options) -> Result<TestLog, Error> {
        let (log, writer) = Log::open(Arc::new(fs.clone()), options)?;
        let pool = LocalPool::new();
        pool.spawner().spawn_local(writer.run()).unwrap();
        Ok(TestLog { log, pool, results: Arc::default() })
    }

    fn append(&mut self, entries: Vec<Entry>) {
        let results = self.results.clone();
        self.log.append(entries, Box::new(move |result| results.lock().unwrap().push(result)));
    }

    #[track_caller]
    fn flush(&mut self) {
        self.pool.run_until_stalled();
        assert!(self.results.lock().unwrap().iter().all(Result::is_ok));
    }

    fn entries(&self) -> Vec<Entry> {
        self.log.entries(0..u64::MAX, usize::MAX).unwrap()
    }
}

fn segments(fs: &FaultyFs) -> Vec<PathBuf> {
    let mut names = fs.list(Path::new(DIR)).unwrap();
    names.retain(|name| segment::parse_sequence(name).is_some());
    names.sort();
    names.iter().map(|name| Path::new(DIR).join(name)).collect()
}

fn empty_log() -> (FaultyFs, TestLog) {
    let fs = FaultyFs::new(1);
    let log = TestLog::open(&fs, options(0)).unwrap();
    (fs, log)
}

/// Returns a log of acknowledged batches in 2 segments, as left by a killed process.
fn populated_log() -> (FaultyFs, State, Vec<Entry>) {
    let (fs, mut t) = empty_log();
    for index in 1..=5 {
        t.append(vec![entry(1, index, 700)]);
        t.flush();
    }
    let vote = Vote { term: 2, node: 3, committed: false };
    let mut saved = Box::pin(t.log.save_vote(vote));
    assert!(saved.as_mut().now_or_never().is_none());
    drop(saved);
    t.log.save_committed(Some(id(1, 4)));
    t.append(vec![entry(2, 6, 30), entry(2, 7, 0)]);
    t.flush();
    assert_eq!(segments(&fs).len(), 2);
    (fs, t.log.state(), t.entries())
}

#[test]
fn bit_flip_is_detected_or_harmless() {
    let (fs, state, entries) = populated_log();
    let names = fs.list(Path::new(DIR)).unwrap();
    let mut rejected = 0;
    for path in names.iter().map(|name| Path::new(DIR).join(name)) {
        let content = fs.content(&path).unwrap();
        for byte in 0..content.len() {
            let mut flipped = content.clone();
            flipped[byte] ^= 1 << (byte % 8);
            let corrupt = fs.fork();
            corrupt.set_content(&path, flipped);
            match TestLog::open(&corrupt, options(0)) {
                Err(Error::Corrupt { file, .. }) => {
                    assert_eq!(file, path);
                    rejected += 1;
                }
                // A flip in the format number looks like a newer format.
                Err(Error::Format { .. }) => rejected += 1,
                Err(error) => panic!("{error}"),
                Ok(t) => assert_eq!((t.log.state(), t.entries()), (state, entries.clone())),
            }
        }
    }
    // Flips in both headers and all records are detected, but not those in the last sync mark.
    let records: usize = entries.iter().map(|entry| entry.payload.len()).sum();
    assert!(rejected > 2 * segment::HEADER_BYTES + records, "{rejected}");
}

#[test]
fn detects_corruption_in_last_acknowledged_record() {
    let (fs, ..) = populated_log();
    let path = segments(&fs).pop().unwrap();
    let mut content = fs.content(&path).unwrap();
    let newest = entry(2, 6, 30).payload;
    let pos = content.windows(30).rposition(|window| window == newest).unwrap();
    content[pos] ^= 1;
    fs.set_content(&path, content);
    let error = TestLog::open(&fs, options(0)).err().unwrap();
    assert!(error.to_string().contains("0000000000000002.log is corrupt at offset"), "{error}");
    assert!(error.to_string().ends_with("checksum mismatch in synced record"), "{error}");
}

#[test]
fn recovered_records_count_as_acknowledged() {
    let (fs, mut t) = empty_log();
    fs.fail_after(2, Fault::Io); // write, fsync, mark
    t.append(vec![entry(1, 1, 100)]);
    t.pool.run_until_stalled();
    drop(t);
    assert_eq!(TestLog::open(&fs, options(0)).unwrap().entries(), [entry(1, 1, 100)]);
    let path = segments(&fs).remove(0);
    let mut content = fs.content(&path).unwrap();
    content[600] ^= 1;
    fs.set_content(&path, content);
    assert!(matches!(TestLog::open(&fs, options(0)), Err(Error::Corrupt { offset: 512, .. })));
}

#[test]
fn tolerates_torn_batch_at_any_offset() {
    let (fs, mut t) = empty_log();
    t.append(vec![entry(1, 1, 100)]);
    t.flush();
    let path = segments(&fs).remove(0);
    let before = fs.content(&path).unwrap();
    t.append(vec![entry(1, 2, 100), entry(1, 3, 100)]);
    t.append(vec![entry(1, 4, 100)]);
    t.flush();
    let written = fs.content(&path).unwrap();
    drop(t);
    let start = (0..before.len()).find(|byte| before[*byte] != written[*byte]).unwrap();
    // A torn batch has no sync mark after it.
    let mark_start = written.iter().rposition(|byte| *byte != 0).unwrap() - 43;
    for torn_at in start..mark_start {
        let mut content = before.clone();
        content[start..torn_at].copy_from_slice(&written[start..torn_at]);
        let torn = fs.fork();
        torn.set_content(&path, content);
        let mut t = TestLog::open(&torn, options(0)).unwrap();
        let count = t.entries().len() as u64;
        assert!([1, 3, 4].contains(&count), "{count} entries after a tear at {torn_at}");
        t.append(vec![entry(2, count + 1, 10)]);
        t.flush();
        let reopened = TestLog::open(&torn, options(0)).unwrap();
        assert_eq!(reopened.entries().len() as u64, count + 1);
    }
}

/// Both uses of the file write equally sized records, so an intact stale record starts exactly
/// where the next record is expected.
#[test]
fn ignores_stale_records_in_recycled_segment() {
    let (fs, mut t) = empty_log();
    // Four such batches fill a segment.
    for index in 1..=8 {
        t.append(vec![entry(1, index, 700)]);
        t.flush();
    }
    let first_use = fs.content(&segments(&fs)[0]).unwrap();
    t.log.purge(id(1, 4));
    t.append(vec![entry(1, 9, 700)]);
    t.flush();
    t.append(vec![entry(1, 10, 700)]);
    t.flush();
    let path = segments(&fs).pop().unwrap();
    let content = fs.content(&path).unwrap();
    let last_diff =
        (0..content.len()).rev().find(|byte| content[*byte] != first_use[*byte]).unwrap();
    let end = (last_diff + 1).next_multiple_of(record::ALIGNMENT);
    assert!(content[end..end + 700].iter().any(|byte| *byte != 0), "the file was not recycled");
    let stale = Bytes::copy_from_slice(&first_use[end..]);
    let claimed = record::peek_size(&stale).unwrap();
    assert_eq!(claimed, record::entries_size(&[entry(1, 1, 700)]), "expected a stale record");

    let expected = t.entries();
    let killed = fs.fork();
    assert_eq!(TestLog::open(&killed, options(0)).unwrap().entries(), expected);

    // The next batch is torn: its last sectors still hold the stale bytes.
    for seed in 0..50 {
        let torn = FaultyFs::new(seed);
        for name in fs.list(Path::new(DIR)).unwrap() {
            let path = Path::new(DIR).join(name);
            torn.set_content(&path, fs.content(&path).unwrap());
        }
        let mut lost = content.clone();
        let mut batch = Vec::new();
        record::encode_entries(&mut batch, seed as u32, 0, &[entry(1, 11, 700)]);
        lost[end..end + 300].copy_from_slice(&batch[..300]);
        torn.set_content(&path, lost);
        let mut t = TestLog::open(&torn, options(0)).unwrap();
        assert_eq!(t.entries(), expected);
        t.append(vec![entry(3, 11, 10)]);
        t.flush();
        torn.lose_power();
        let reopened = TestLog::open(&torn, options(0)).unwrap();
        assert_eq!(reopened.log.state().last, Some(id(3, 11)));
    }
}

#[test]
fn rejects_truncated_or_missing_segment() {
    let (fs, ..) = populated_log();
    let paths = segments(&fs);
    for path in &paths {
        let content = fs.content(path).unwrap();
        for length in [0, 100, 512, 1000, 3000] {
            let truncated = fs.fork();
            truncated.set_content(path, content[..length].to_vec());
            let error = TestLog::open(&truncated, options(0)).err().unwrap();
            assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        }
    }
    let missing = fs.fork();
    missing.remove(&paths[0]).unwrap();
    let error = TestLog::open(&missing, options(0)).err().unwrap();
    assert_eq!(error.to_string(), "log in /log has no entries from 1 to 4");
}

#[test]
fn opens_without_newest_segments_only_on_request() {
    for lost in 1..=2 {
        let (fs, ..) = populated_log();
        let paths = segments(&fs);
        paths.iter().rev().take(lost).for_each(|path| fs.remove(path).unwrap());
        let error = TestLog::open(&fs, options(0)).err().unwrap();
        assert_eq!(error.to_string(), "log file /log/0000000000000002.log is missing");
        Log::accept_lost_segments(Arc::new(fs.clone()), &options(0)).unwrap();
        assert_eq!(TestLog::open(&fs, options(0)).unwrap().entries().is_empty(), lost == 2);
    }
}

/// The sizes put the end of the segment at every position between the records.
#[test]
fn flush_completes_after_the_commit_record() {
    for size in (3300..3500).step_by(8) {
        let (fs, mut t) = empty_log();
        t.append(vec![entry(1, 1, size)]);
        t.log.save_committed(Some(id(1, 1)));
        let (sender, crashed) = mpsc::channel();
        t.log.append(Vec::new(), Box::new(move |_| sender.send(fs.fork()).unwrap()));
        t.flush();
        let fs = crashed.recv().unwrap();
        fs.lose_power();
        let reopened = TestLog::open(&fs, options(0)).unwrap();
        assert_eq!(reopened.log.state().committed, Some(id(1, 1)), "{size}");
    }
}

#[test]
fn rejects_renamed_or_foreign_segment() {
    let (fs, ..) = populated_log();
    let paths = segments(&fs);
    let renamed = fs.fork();
    renamed.rename(&paths[1], &Path::new(DIR).join(segment::file_name(3))).unwrap();
    let error = TestLog::open(&renamed, options(0)).err().unwrap();
    assert!(error.to_string().contains("header does not match file name"), "{error}");
    let other = Options { group: 1, ..options(0) };
    let error = TestLog::open(&fs, other).err().unwrap();
    assert!(error.to_string().ends_with("belongs to Raft group 0, not 1"), "{error}");
}

#[test]
fn read_detects_corruption_after_open() {
    let (fs, ..) = populated_log();
    let t = TestLog::open(&fs, options(0)).unwrap();
    let file = fs.open(&segments(&fs)[0]).unwrap();
    file.write_at(&[0xFF; 8], 700).unwrap();
    let error = t.log.entries(1..3, usize::MAX).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert_eq!(t.log.entries(3..5, usize::MAX).unwrap().len(), 2);
}

#[test]
fn byte_limit_returns_at_least_one_entry() {
    for cache_bytes in [0, usize::MAX] {
        let fs = FaultyFs::new(1);
        let mut t = TestLog::open(&fs, options(cache_bytes)).unwrap();
        t.append((1..=9).map(|index| entry(1, index, 100)).collect());
        for written in [false, true] {
            if written {
                t.flush();
            }
            let indexes = |range, max_bytes| -> Vec<u64> {
                let entries = t.log.entries(range, max_bytes).unwrap();
                entries.iter().map(|entry| entry.id.index).collect()
            };
            assert_eq!(indexes(2..5, 10_000), [2, 3, 4]);
            assert_eq!(indexes(2..9, 200), [2, 3]);
            assert_eq!(indexes(2..9, 299), [2, 3]);
            assert_eq!(indexes(2..9, 0), [2]);
            assert_eq!(indexes(0..2, 1000), [1]);
            assert_eq!(indexes(9..20, 1000), [9]);
            assert_eq!(indexes(10..20, 1000), [0; 0]);
            assert_eq!(indexes(5..5, 1000), [0; 0]);
        }
    }
}

#[test]
fn rejects_non_contiguous_append() {
    let (_, mut t) = empty_log();
    t.append(vec![entry(1, 1, 1), entry(1, 2, 1)]);
    t.append(vec![entry(1, 4, 1)]);
    t.pool.run_until_stalled();
    let results = t.results.lock().unwrap();
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    assert_eq!(t.log.state().last, Some(id(1, 2)));
}

#[test]
fn write_failure_is_permanent() {
    let (fs, mut t) = empty_log();
    t.append(vec![entry(1, 1, 1)]);
    t.flush();
    fs.fail_after(1, Fault::Io); // the fsync
    t.append(vec![entry(1, 2, 1)]);
    t.append(vec![entry(1, 3, 1)]);
    t.pool.run_until_stalled();
    let operations = fs.operations();
    t.append(vec![entry(1, 4, 1)]);
    t.pool.run_until_stalled();
    let mut saved = Box::pin(t.log.save_vote(Vote { term: 1, node: 1, committed: false }));
    assert!(saved.as_mut().now_or_never().is_none());
    t.pool.run_until_stalled();
    let error = saved.as_mut().now_or_never().unwrap().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(5));
    let results = t.results.lock().unwrap();
    let failed: Vec<_> = results.iter().map(Result::is_err).collect();
    assert_eq!(failed, [false, true, true, true]);
    assert_eq!(fs.operations(), operations);
}

#[test]
fn reports_failure_of_write_without_callback() {
    let writes: [fn(&Log); 2] =
        [|log| log.purge(id(1, 1)), |log| log.truncate_after(Some(id(1, 1)))];
    for write in writes {
        let (fs, mut t) = empty_log();
        t.append(vec![entry(1, 1, 1), entry(1, 2, 1)]);
        t.flush();
        let reader = t.log.reader();
        assert!(reader.wait_failure().now_or_never().is_none());
        fs.fail_after(1, Fault::Io);
        write(&t.log);
        t.pool.run_until_stalled();
        assert_eq!(reader.wait_failure().now_or_never().unwrap().raw_os_error(), Some(5));
    }
}

#[test]
fn stopped_writer_fails_queued_and_new_requests() {
    let (_, mut t) = empty_log();
    t.append(vec![entry(1, 1, 1)]);
    t.pool = LocalPool::new();
    t.append(vec![entry(1, 2, 1)]);
    let results = t.results.lock().unwrap();
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 2);
    let vote = Vote { term: 1, node: 1, committed: false };
    assert!(t.log.save_vote(vote).now_or_never().unwrap().is_err());
}

#[test]
fn uses_spare_segment_on_full_disk() {
    let (fs, mut t) = empty_log();
    fs.set_limit(Some(0));
    for index in 1..=8 {
        t.append(vec![entry(1, index, 700)]);
        t.flush();
    }
    t.append(vec![entry(1, 9, 700)]);
    t.pool.run_until_stalled();
    let last = t.results.lock().unwrap().pop().unwrap();
    assert_eq!(last.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(TestLog::open(&fs, options(0)).unwrap().log.state().last, Some(id(1, 8)));
}

#[test]
fn recycles_segments_and_accepts_oversized_entry() {
    let (fs, mut t) = empty_log();
    for index in 1..=100 {
        t.append(vec![entry(1, index, if index == 50 { 50_000 } else { 700 })]);
        t.flush();
        assert_eq!(t.log.entries(index..index + 1, 0).unwrap()[0].id.index, index);
        t.log.purge(id(1, index - 1));
    }
    t.flush();
    let names = fs.list(Path::new(DIR)).unwrap();
    assert!(names.len() <= 4, "{names:?}");
    assert_eq!(TestLog::open(&fs, options(0)).unwrap().entries(), [entry(1, 100, 700)]);
}

#[test]
fn idle_restarts_use_no_extra_space() {
    let (fs, state, _) = populated_log();
    for round in 0..20 {
        let t = TestLog::open(&fs, options(0)).unwrap();
        assert_eq!(t.log.state(), state);
        if round % 2 == 0 {
            fs.lose_power();
        }
    }
    assert!(segments(&fs).len() <= 3);
}

#[test]
fn persists_to_real_files_with_writer_thread() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        marker_dir: Some(dir.path().to_owned()),
        ..Options::new(dir.path().join("member/log"), 64 << 10, 1000)
    };
    let mut expected = Vec::new();
    for term in 1..4 {
        let (log, writer) = Log::open(Arc::new(OsFs), options.clone()).unwrap();
        assert_eq!(log.entries(0..1000, usize::MAX).unwrap(), expected);
        let thread = std::thread::spawn(|| futures::executor::block_on(writer.run()));
        let next = log.state().last.map_or(1, |last| last.index + 1);
        let (sender, receiver) = mpsc::channel();
        for index in next..next + 100 {
            let sender = sender.clone();
            let report = move |result: io::Result<()>| sender.send(result.map(|()| index)).unwrap();
            log.append(vec![entry(term, index, 1000)], Box::new(report));
            expected.push(entry(term, index, 1000));
        }
        for index in next..next + 100 {
            assert_eq!(receiver.recv().unwrap().unwrap(), index);
        }
        log.purge(id(term, next + 50));
        expected.retain(|entry| entry.id.index > next + 50);
        assert_eq!(log.entries(0..1000, usize::MAX).unwrap(), expected);
        drop(log);
        thread.join().unwrap();
    }
}
