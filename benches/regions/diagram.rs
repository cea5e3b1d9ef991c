//! Generates the README's chart of a region outage on Orrery and etcd.

use std::path::Path;

use crate::{Extent, drill};

const PICTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/region-lost.svg");

/// Equal time before, during and after the outage.
const SCHEDULE: drill::Schedule =
    drill::Schedule { name: "picture", all: "90s", before_seconds: 30, lost: "30s" };

pub(crate) async fn make(extent: &Extent) -> anyhow::Result<()> {
    let (ours, etcd) = drill::clusters(extent).await?;
    drill::lose_both(&ours, etcd.as_ref(), SCHEDULE).await?;
    if let Some(etcd) = &etcd {
        std::fs::copy(etcd.path("report.jsonl"), ours.path("etcd.jsonl"))?;
    }
    let beside = if etcd.is_some() { &["--beside", "etcd.jsonl"][..] } else { &[] };
    let again = ["sla", "--from", "report.jsonl", "--report", "report"];
    ours.start(&[&again[..], beside].concat())?.end().await?;
    std::fs::copy(ours.path("report.svg"), PICTURE)?;
    println!("  {}", Path::new(PICTURE).display());
    Ok(())
}
