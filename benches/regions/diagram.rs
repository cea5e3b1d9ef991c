//! Generates the manual's chart of a region outage on Orrery and etcd.

use std::path::Path;

use crate::{Config, drill};

const CHART_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/region-lost.svg");

/// Equal time before, during and after the outage.
const SCHEDULE: drill::Schedule =
    drill::Schedule { name: "picture", total: "90s", before_seconds: 30, outage: "30s" };

pub(crate) async fn generate(config: &Config) -> anyhow::Result<()> {
    let (orrery, etcd) = drill::clusters(config).await?;
    drill::run_both(&orrery, etcd.as_ref(), SCHEDULE).await?;
    if let Some(etcd) = &etcd {
        std::fs::copy(etcd.path("report.jsonl"), orrery.path("etcd.jsonl"))?;
    }
    let baseline = if etcd.is_some() { &["--compare", "etcd.jsonl"][..] } else { &[] };
    let render = ["sla", "--from", "report.jsonl", "--report", "report"];
    orrery.start(&[&render[..], baseline].concat())?.wait().await?;
    std::fs::copy(orrery.path("report.svg"), CHART_PATH)?;
    println!("  {}", Path::new(CHART_PATH).display());
    Ok(())
}
