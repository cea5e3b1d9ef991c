//! `orrery diff`: lists the keys of a prefix or namespace that differ between two points in time.

use clap::Args;
use serde_json::json;

use super::{
    changes::Changed,
    reader::{Cluster, Past},
    scope::Scope,
};
use crate::cli::admin::{Backup, Fallback, Moment, moment};
use base::{
    kubernetes,
    proto::mvccpb::KeyValue,
    tool::{Output, client::Connection, failure::Failure, print, report::Report},
};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Start of the comparison: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as
    /// 10m.
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    from: Moment,

    /// End of the comparison, in the same forms as --from [default: now].
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Option<Moment>,

    #[command(flatten)]
    fallback: Fallback,

    /// List the changed keys without their changed fields.
    #[arg(long)]
    keys_only: bool,

    #[command(flatten)]
    scope: Scope,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    #[command(flatten)]
    backup: Backup,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::reach(&self.connection).await?;
        let past = Past::of(&cluster, &self.scope.prefix(), &self.backup, self.fallback).await?;
        let (then, later) = (past.state(Some(self.from)).await?, past.state(self.to).await?);
        let (mut changes, mut count) = (self.scope.changes([&then, &later]).await?, 0_u64);
        let mut report = Report::new(self.output.format);
        print(&report.list("changes"));
        while let Some(Changed { key, then, later }) = changes.next().await? {
            let what = match (&then, &later) {
                (None, _) => "created",
                (_, None) => "deleted",
                _ => "changed",
            };
            let lines = (!self.keys_only).then(|| difference(then.as_ref(), later.as_ref()));
            let key = kubernetes::key(&key);
            let text = format!("{what}  {key}\n{}", indented(lines.as_deref().unwrap_or_default()));
            let json = || json!({ "key": key, "change": what, "difference": lines });
            changes.progress.print(&report.item(text, json));
            count += 1;
        }
        let text = format!("Keys that differ between {then} and {later}: {count}.\n");
        let json = json!({ "from": then.revision(), "to": later.revision(), "count": count });
        changes.progress.print(&report.fields(text, &json));
        Ok(String::new())
    }
}

/// Returns the changed fields, one per line.
pub(crate) fn difference(then: Option<&KeyValue>, later: Option<&KeyValue>) -> Vec<String> {
    let fields = |kv: Option<&KeyValue>| {
        kv.map(|kv| kubernetes::fields(&kv.key, &kv.value)).unwrap_or_default()
    };
    let mut lines = kubernetes::difference(&fields(then), &fields(later));
    if lines.is_empty() && then.map(|kv| &kv.value) != later.map(|kv| &kv.value) {
        lines.push("(only hidden fields differ)".to_owned());
    }
    if let Some((then, later)) = then.zip(later).filter(|(then, later)| then.lease != later.lease) {
        let name = |id: i64| if id == 0 { "none".to_owned() } else { format!("{id:016x}") };
        lines.push(format!("(lease: {}, then {})", name(then.lease), name(later.lease)));
    }
    lines
}

pub(crate) fn indented(lines: &[String]) -> String {
    lines.iter().map(|line| format!("    {line}\n")).collect()
}
