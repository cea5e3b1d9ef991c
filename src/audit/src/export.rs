//! Writes the stored audit records to a member's stream of changes.
//!
//! The last line of the stream is the only position that is kept, so a crash can neither skip nor
//! repeat a record. The caller must not remove rows that have not been exported.

use std::io;

use serde::Deserialize;

use super::{
    CHANGES, Records,
    chain::{Chain, Destination, LineHash},
    line::Line,
};
use orrery_proto::{audit::AuditRecord, care::HistoryIdentity, mark::format_time};
use orrery_tables::{
    membership::history,
    mvcc::{self, ChangedKey},
};
use orrery_types::{Revision, SubRevision};

/// A change of more keys continues in further lines.
const KEYS_PER_LINE: usize = 500;

/// Bytes per fsync, which bound the memory of an export.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Storage(#[from] orrery_storage::Error),
}

/// A member's stream of changes. After an error it must be opened again.
pub struct Exporter {
    chain: Chain,
    last: LastLine,
    history: HistoryNames,
    /// Changes that gaps have skipped, since [`Exporter::take_missing`].
    missing: u64,
}

/// The IDs of a history and its parent, as lines have them. Empty if unknown.
struct HistoryNames {
    own: String,
    parent: String,
    /// Entries below this index belong to the parent.
    index: u64,
}

impl HistoryNames {
    fn read(view: &mvcc::View) -> Result<HistoryNames, orrery_storage::Error> {
        let HistoryIdentity { id, parent, index, .. } = history::read(view.snapshot())?;
        let [own, parent] = [id, parent].map(super::history_name);
        Ok(HistoryNames { own, parent, index })
    }

    fn at(&self, index: u64) -> &str {
        if index < self.index { &self.parent } else { &self.own }
    }
}

/// The fields of the last line that say where to continue.
#[derive(Default, Deserialize)]
#[serde(default)]
struct LastLine {
    sequence: u64,
    revision: i64,
    /// The log index and the time identify the record. Only a change has them.
    index: u64,
    time: String,
    /// The value of `time`, so that the records of a batch format it once.
    #[serde(skip)]
    unix_ms: Option<i64>,
    /// The sub-revision with which the change continues.
    next: Option<i64>,
}

impl Exporter {
    /// Opens the stream. `view` must contain every committed entry, so that a stream that is ahead
    /// of it, or differs from it, is known to be of another history, such as before a restore.
    ///
    /// # Errors
    /// Fails if the stream or the store cannot be read.
    pub fn open(to: &Destination, view: &mvcc::View) -> Result<Exporter, ExportError> {
        let (chain, last) = Chain::open(to, CHANGES)?;
        let line = last.unwrap_or_default();
        let last = LastLine::deserialize(&line).unwrap_or_default();
        let mut exporter = Exporter { chain, last, history: HistoryNames::read(view)?, missing: 0 };
        if !exporter.is_of_history(view, line["history"].as_str())? {
            exporter.skip_to("reset", (0, 0), 0);
        }
        Ok(exporter)
    }

    /// Returns the sequence number of the last record that is written completely.
    pub fn sequence(&self) -> u64 {
        self.last.sequence.saturating_sub(self.last.next.is_some().into())
    }

    pub fn hash(&self) -> LineHash {
        self.chain.hash()
    }

    /// Returns the number of changes that gaps have skipped since the last call.
    pub fn take_missing(&mut self) -> u64 {
        std::mem::take(&mut self.missing)
    }

    /// Makes all records of `view` durable.
    ///
    /// # Errors
    /// Fails if the store cannot be read or the stream cannot be written.
    pub fn export(&mut self, view: &mvcc::View) -> Result<(), ExportError> {
        let newest = super::position(view.snapshot())?.sequence;
        while self.sequence() < newest {
            self.history = HistoryNames::read(view)?;
            let mut keys = view.changed_keys();
            for record in self.remaining(view)? {
                let record = record?;
                if record.sequence != self.sequence() + 1 {
                    break;
                }
                self.write(&record, &mut keys)?;
            }
            if self.sequence() < newest {
                self.skip_gaps(view, newest)?;
            }
        }
        Ok(self.chain.sync()?)
    }

    fn remaining<'a>(&self, view: &'a mvcc::View) -> Result<Records<'a>, orrery_storage::Error> {
        let revision = self.last.revision.saturating_sub(self.last.next.is_some().into());
        Records::after(view.snapshot(), self.sequence(), revision)
    }

    /// `name` is the history in the last line. Earlier releases wrote none.
    fn is_of_history(
        &self,
        view: &mvcc::View,
        name: Option<&str>,
    ) -> Result<bool, orrery_storage::Error> {
        let (rows, last) = (view.snapshot(), &self.last);
        if last.sequence > super::position(rows)?.sequence || last.revision > view.revision().get()
        {
            return Ok(false);
        }
        let origin = super::origin(rows, last.revision)?.filter(|r| r.sequence >= last.sequence);
        let record =
            super::other_record(rows, last.sequence)?.or(origin).filter(|_| last.index > 0);
        if let Some(record) = record {
            return Ok((record.sequence, record.index) == (last.sequence, last.index)
                && format_time(record.unix_ms) == last.time);
        }
        let is_named = |name| name == self.history.own || name == self.history.at(last.index);
        // After a revision bump, sequence numbers that the stream has come again.
        let next = self.remaining(view)?.next().transpose()?;
        Ok(name.is_none_or(is_named) && next.is_none_or(|next| next.sequence > self.sequence()))
    }

    /// Continues after the last missing record. Records are missing if this member has received a
    /// snapshot, or has not written a log before.
    fn skip_gaps(&mut self, view: &mvcc::View, newest: u64) -> Result<(), orrery_storage::Error> {
        let (mut expected, mut before) = (self.sequence() + 1, None);
        for record in self.remaining(view)? {
            let AuditRecord { sequence, revision, keys, .. } = record?;
            if sequence != expected {
                before = Some((sequence.saturating_sub(1), revision - i64::from(keys > 0)));
            }
            expected = sequence + 1;
        }
        let is_useful =
            |(sequence, _): &(u64, i64)| expected > newest && *sequence > self.sequence();
        let before = before.filter(is_useful).unwrap_or((newest, view.revision().get()));
        self.skip_to("gap", before, before.0 - self.sequence());
        Ok(())
    }

    fn skip_to(&mut self, event: &str, (sequence, revision): (u64, i64), count: u64) {
        self.chain.append(|line| {
            line.text("event", event).number("sequence", sequence);
            line.number("revision", revision).number("count", count);
            line.text("history", &self.history.own);
        });
        self.missing += count;
        self.last = LastLine { sequence, revision, ..LastLine::default() };
    }

    fn write(
        &mut self,
        record: &AuditRecord,
        keys: &mut mvcc::ChangedKeys<'_>,
    ) -> Result<(), ExportError> {
        let AuditRecord { sequence, index, revision, .. } = *record;
        let main = Revision::from_wire(revision).filter(|_| record.keys > 0);
        loop {
            let from = main.map(|main| SubRevision { main, sub: self.last.next.unwrap_or(0) });
            let (changed, next) =
                from.map(|from| keys.read(from, KEYS_PER_LINE)).transpose()?.unwrap_or_default();
            let unix_ms = Some(record.unix_ms);
            let time = match self.last.unix_ms == unix_ms {
                true => std::mem::take(&mut self.last.time),
                false => format_time(record.unix_ms),
            };
            self.last = LastLine { sequence, revision, index, time, unix_ms, next };
            fail::fail_point!("audit-line-dropped", sequence % 16 == 0, |_| Ok(()));
            self.chain.append(|line| {
                describe(line, record, &changed, &self.last);
                line.text("history", self.history.at(index));
            });
            if self.chain.pending_bytes() > BATCH_BYTES {
                self.chain.sync()?;
            }
            if next.is_none() {
                return Ok(());
            }
        }
    }
}

/// Fills the line for a record, or for those of its keys that are in `changed`.
fn describe(line: &mut Line<'_>, record: &AuditRecord, changed: &[ChangedKey], last: &LastLine) {
    let keys = |is_deleted| {
        changed.iter().filter(move |key| key.is_deleted == is_deleted).map(|key| &key.key[..])
    };
    line.text("event", "change").number("sequence", record.sequence).text("time", &last.time);
    line.number("index", record.index).number("revision", record.revision);
    line.text("operation", &record.operation);
    if let Some(origin) = &record.origin {
        line.origin(origin);
    }
    if !record.subject.is_empty() {
        line.key("subject", &record.subject);
    }
    line.text("error", &record.error).keys("put", keys(false)).keys("deleted", keys(true));
    if record.keys != changed.len() as u64 {
        line.number("keys", record.keys);
    }
    if let Some(next) = last.next {
        line.number("next", next);
    }
}
