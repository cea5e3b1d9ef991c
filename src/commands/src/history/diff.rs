//! `orrery diff`: lists the keys of a prefix or namespace that differ between two points in time.

use clap::Args;
use serde_json::json;

use super::{
    blame::Authors,
    changes::KeyChange,
    reader::{Sources, StateResolver},
    scope::Scope,
};
use orrery_cli::{Format, Output, failure::Failure, print, report::Report};
use orrery_proto::audit::AuditRecord;
use orrery_restore::point_in_time::{PointInTime, parse_point};
use orrery_values::Block;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Start of the comparison: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as
    /// 10m.
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    from: PointInTime,

    /// End of the comparison, in the same forms as --from [default: now].
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    to: Option<PointInTime>,

    /// List the changed keys without their changed fields.
    #[arg(long)]
    keys_only: bool,

    #[command(flatten)]
    scope: Scope,

    #[command(flatten)]
    sources: Sources,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = self.sources.connect().await?;
        let resolver = StateResolver::new(&cluster, &self.scope.prefix(), &self.sources).await?;
        let (old, new) = (resolver.state(Some(self.from)).await?, resolver.state(self.to).await?);
        let (mut changes, mut count) = (self.scope.changes([&old, &new]).await?, 0_u64);
        let (mut report, mut authors) = (Report::new(self.output.format), Authors::new(&new));
        let shows_origins = !self.keys_only || self.output.format == Format::Json;
        print(&report.list("changes"));
        while let Some(KeyChange { key, old, new }) = changes.next().await? {
            let change = match (&old, &new) {
                (None, _) => "created",
                (_, None) => "deleted",
                _ => "changed",
            };
            let lines =
                (!self.keys_only).then(|| lines(&orrery_values::diff(old.as_ref(), new.as_ref())));
            let record = if shows_origins { authors.of(&key).await? } else { None };
            let by = record.as_ref().map(|by| format!("    ({by})\n"));
            let details = by.unwrap_or_default() + &indent(lines.as_deref().unwrap_or_default());
            let text = format!("{change}  {}\n{details}", orrery_values::quote(&key));
            let json = || {
                let key = orrery_values::key(&key);
                let origin = record.as_ref().map(AuditRecord::to_json);
                json!({ "key": key, "change": change, "difference": lines, "origin": origin })
            };
            changes.progress.print(&report.item(text, json));
            count += 1;
        }
        let text = format!("Keys that differ between {old} and {new}: {count}.\n");
        let json = json!({ "from": old.revision(), "to": new.revision(), "count": count });
        changes.progress.print(&report.fields(text, &json));
        Ok(String::new())
    }
}

pub(crate) fn lines(blocks: &[Block]) -> Vec<String> {
    blocks.iter().flat_map(Block::lines).collect()
}

pub(crate) fn indent(lines: &[String]) -> String {
    lines.iter().map(|line| format!("    {line}\n")).collect()
}
