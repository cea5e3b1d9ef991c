//! The README's comparison with etcd.

use orrery_testkit::results::{Block, Table};

use super::{Pages, kubernetes};
use crate::{
    Measurement,
    lookup::{Suite, number, part},
    markdown::origins,
};

/// The figures of Orrery and of etcd, and their origin.
type Pair = ([String; 2], Measurement);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Better {
    Lower,
    Higher,
}

/// Returns the table, and the commit and machine of its figures.
pub(super) fn comparison(pages: &Pages) -> anyhow::Result<Vec<Block>> {
    let (mut cells, mut records) = (Vec::new(), Vec::new());
    for (label, conditions, better, (figures, origin)) in rows(pages)? {
        let values = figures.each_ref().map(|figure| number(figure));
        let [ours, etcd] = [0, 1].map(|i| {
            let (own, other) = (values[i], values[1 - i]);
            let is_better = if better == Better::Lower { own < other } else { own > other };
            if is_better { format!("**{}**", figures[i]) } else { figures[i].clone() }
        });
        cells.push([label.to_owned(), conditions.to_owned(), ours, etcd]);
        records.push(origin);
    }
    let table = Table::new(["Measurement", "Conditions", "Orrery", "etcd"], cells);
    Ok(vec![table.into(), origins(&records)])
}

fn rows(pages: &Pages) -> anyhow::Result<Vec<(&'static str, &'static str, Better, Pair)>> {
    use Better::{Higher, Lower};
    Ok(vec![
        (
            "Failed requests while the leader's disk hangs",
            "etcd's Go client with all three endpoints",
            Lower,
            gray_failure("leader-disk-hung")?,
        ),
        (
            "Median write gap after the leader's crash",
            "Its host refuses connections; simulated round trips of 10 to 40 ms",
            Lower,
            failover(pages, "kill", "leader killed")?,
        ),
        (
            "Median write gap after the leader's partition",
            "The same round trips",
            Lower,
            failover(pages, "isolate", "leader region isolated")?,
        ),
        (
            "Most Kubernetes nodes",
            "Simulated requests of kube-apiserver, with a p99 under 500 ms",
            Higher,
            most_nodes()?,
        ),
        (
            "Puts per second",
            "etcd's `benchmark` tool with 1,000 clients; the members share one core",
            Higher,
            performance(pages, "full-load", "`benchmark`: put", 1)?,
        ),
        (
            "CPU time per put",
            "1,000 puts/s; all members",
            Lower,
            performance(pages, "fixed-rate", "`put-1000`", 3)?,
        ),
        (
            "Time for 20 concurrent lists of 100 MB",
            "Beside 500 puts/s, which wait for the lists with etcd",
            Lower,
            performance(pages, "beside", "`beside-lists`", 4)?,
        ),
        (
            "Compaction after 40 s at full load",
            "Orrery has accepted more writes in that time",
            Lower,
            performance(pages, "other", "`put-compacted`: final compaction", 1)?,
        ),
        (
            "Bytes written per put",
            "The same load, with a compaction every 10 s; all members",
            Lower,
            performance(pages, "full-load", "`put-compacted`", 5)?,
        ),
    ])
}

fn gray_failure(fault: &str) -> anyhow::Result<Pair> {
    let suite = Suite::read("gray-failures")?;
    let cell = suite.report(fault).cell(fault, 1);
    Ok(([0, 1].map(|position| format!("{} %", part(cell, position))), suite.get(fault).clone()))
}

fn failover(pages: &Pages, scenario: &str, row: &str) -> anyhow::Result<Pair> {
    let section = pages.section("availability", "results");
    let figures = [1, 2].map(|column| part(section.cell(row, column), 0).to_owned());
    Ok((figures, Suite::read("availability")?.get(scenario).clone()))
}

fn most_nodes() -> anyhow::Result<Pair> {
    let suite = Suite::read("kubernetes")?;
    let format = |count| orrery_plot::Unit::Count.format(number(count));
    Ok((kubernetes::most_nodes(suite.report("load")).map(format), suite.get("load").clone()))
}

fn performance(pages: &Pages, section: &str, row: &str, column: usize) -> anyhow::Result<Pair> {
    let cell = pages.section("performance", section).cell(row, column);
    let scenario = row.split('`').nth(1).expect("a row names its scenario");
    let figures = [0, 1].map(|position| part(cell, position).to_owned());
    Ok((figures, Suite::read("performance")?.get(scenario).clone()))
}
