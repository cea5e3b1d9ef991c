//! `orrery blame`: shows who changed keys last.

use std::collections::VecDeque;

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use tonic::Code;

use super::{
    reader::{Sources, State, StateResolver},
    scope::prefix_range,
};
use orrery_cli::{
    Format, Output,
    client::rpc_failure,
    failure::{Failure, failed},
    print,
    report::Report,
    table::{Column, table},
};
use orrery_proto::{
    audit::{AuditRecord, BlameRequest, BlameResponse, KeyBlame},
    mark::format_time,
};
use orrery_restore::point_in_time::{PointInTime, parse_point};

/// The error for a server without auditing.
pub(crate) const UNSUPPORTED: &str = "--endpoints must point to an Orrery release with auditing";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    // The ID `key` is taken by `--key`, the client TLS key.
    /// Key whose last change to show. A deleted key is known until it is compacted.
    #[arg(id = "KEY", required_unless_present = "prefix")]
    key: Option<String>,

    /// Show all keys with this prefix, or with KEY as their prefix; '' selects all keys.
    #[arg(long, value_name = "PREFIX", num_args = 0..=1)]
    prefix: Option<Option<String>>,

    /// Show the last changes up to a revision, a time such as 2026-12-20T14:03:07Z, or an age such
    /// as 10m. A compacted state is read from the backup [default: now].
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    at: Option<PointInTime>,

    #[command(flatten)]
    sources: Sources,
}

/// Looks up who changed keys last. Keys must be asked for in ascending order.
pub(crate) struct Authors<'a> {
    /// `None` once it is known that the state has no records.
    state: Option<&'a State<'a>>,
    page: VecDeque<KeyBlame>,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let (name, mut request) = self.selection()?;
        let cluster = self.sources.connect().await?;
        let resolver = StateResolver::new(&cluster, name, &self.sources).await?;
        let state = resolver.state(self.at).await?;
        let (mut report, mut count) = (Report::new(self.output.format), 0);
        loop {
            let page = page(&state, request.clone()).await?.ok_or_else(|| failed(UNSUPPORTED))?;
            if !page.has_records {
                return Err(failed(format!(
                    "auditing had not been enabled at {state}; `orrery audit enable` records who \
                     makes changes from now on"
                )));
            }
            if count == 0 && !page.keys.is_empty() {
                print(&report.list("keys"));
            }
            count += page.keys.len();
            print(&self.render(&page.keys, &mut report));
            if page.next.is_empty() {
                break;
            }
            request.key = page.next;
        }
        if count == 0 {
            return Err(failed(format!(
                "no key matches {name:?} at {state}; if it was deleted before the last compaction, \
                 `orrery history KEY --since TIME` reads the backup"
            )));
        }
        print(&report.fields(String::new(), &json!({ "revision": state.revision() })));
        Ok(String::new())
    }

    /// Returns the key or prefix, and the request for it.
    fn selection(&self) -> Result<(&str, BlameRequest), Failure> {
        let (name, range) = match (&self.key, &self.prefix) {
            (Some(key), None) if !key.is_empty() => (key, (key.clone().into(), Bytes::new())),
            (Some(prefix), Some(None)) | (None, Some(Some(prefix))) => {
                let range = prefix_range(prefix.as_bytes());
                (prefix, (range.key, range.range_end))
            }
            _ => return Err(failed("expected one key, or one prefix with --prefix")),
        };
        Ok((name, BlameRequest { key: range.0, range_end: range.1, revision: 0 }))
    }

    fn render(&self, keys: &[KeyBlame], report: &mut Report) -> String {
        if self.output.format == Format::Json {
            let json = |key: &KeyBlame| {
                json!({
                    "key": orrery_values::key(&key.key),
                    "revision": key.revision,
                    "change": change(key),
                    "manager": Some(&key.manager).filter(|manager| !manager.is_empty()),
                    "origin": key.record.as_ref().map(AuditRecord::to_json),
                })
            };
            return keys.iter().map(|key| report.item(String::new(), || json(key))).collect();
        }
        let row = |key: &KeyBlame| {
            let (record, none) = (key.record.as_ref(), || "-".to_owned());
            let mut who =
                record.map_or("unknown: auditing was off".to_owned(), AuditRecord::author);
            if !key.manager.is_empty() {
                who += &format!(", manager {}", orrery_values::key(key.manager.as_bytes()));
            }
            let time = record.map_or_else(none, |record| format_time(record.unix_ms));
            let from = record.and_then(AuditRecord::address).map_or_else(none, str::to_owned);
            [
                orrery_values::quote(&key.key),
                change(key).into(),
                key.revision.to_string(),
                time,
                who,
                from,
            ]
        };
        let columns = ["KEY", "CHANGE", "REVISION", "TIME", "WHO", "FROM"].map(Column::left);
        if keys.is_empty() { String::new() } else { table(columns, keys.iter().map(row)) }
    }
}

impl<'a> Authors<'a> {
    pub(crate) fn new(state: &'a State<'a>) -> Authors<'a> {
        Authors { state: Some(state), page: VecDeque::new() }
    }

    /// Returns the record of the last change to `key`, if there is one.
    pub(crate) async fn of(&mut self, key: &Bytes) -> Result<Option<AuditRecord>, Failure> {
        while self.page.pop_front_if(|blame| blame.key < key).is_some() {}
        if let Some(state) = self.state.filter(|_| self.page.is_empty()) {
            let request = BlameRequest { key: key.clone(), range_end: vec![0].into(), revision: 0 };
            match page(state, request).await? {
                Some(page) if page.has_records => self.page = page.keys.into(),
                _ => self.state = None,
            }
        }
        Ok(self.page.pop_front_if(|blame| blame.key == key).and_then(|blame| blame.record))
    }
}

fn change(key: &KeyBlame) -> &'static str {
    match key.version {
        0 => "deleted",
        1 => "created",
        _ => "changed",
    }
}

/// Returns a page at the revision of `state`, or `None` if the server has no auditing.
async fn page(state: &State<'_>, request: BlameRequest) -> Result<Option<BlameResponse>, Failure> {
    match state {
        State::Restored(restored) => {
            orrery_audit::blame(&restored.view, &request).map(Some).map_err(failed)
        }
        State::Live(cluster, revision) => {
            match cluster.admin().blame(BlameRequest { revision: *revision, ..request }).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                response => Ok(Some(response.map_err(rpc_failure)?.into_inner())),
            }
        }
    }
}
