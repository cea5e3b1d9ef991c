//! The README's comparison with etcd.

use std::fmt::Write as _;

use serde::de::IgnoredAny;
use testkit::results::{self, Record, origins};

use super::kubernetes;
use crate::reference::report::{Report, number, part, row_origin};

/// The figures of Orrery and of etcd, and their origin.
type Pair = ([String; 2], Record<()>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Better {
    Lower,
    Higher,
}

/// Returns the table, and the commit and machine of its figures.
pub(super) fn comparison() -> String {
    let mut text = "| Measurement | Conditions | Orrery | etcd |\n".to_owned();
    text += "| --- | --- | ---: | ---: |\n";
    let mut records = Vec::new();
    for (label, conditions, better, (figures, origin)) in rows() {
        let values = figures.each_ref().map(|figure| number(figure));
        let [ours, etcd] = [0, 1].map(|i| {
            let (own, other) = (values[i], values[1 - i]);
            let is_better = if better == Better::Lower { own < other } else { own > other };
            if is_better { format!("**{}**", figures[i]) } else { figures[i].clone() }
        });
        writeln!(text, "| {label} | {conditions} | {ours} | {etcd} |").unwrap();
        records.push(origin);
    }
    format!("{text}\n{}", origins(&records))
}

fn rows() -> Vec<(&'static str, &'static str, Better, Pair)> {
    use Better::{Higher, Lower};
    vec![
        (
            "Failed requests while the leader's disk hangs",
            "etcd's Go client with all three endpoints",
            Lower,
            gray_failure("leader-disk-hung"),
        ),
        (
            "Median write gap after the leader's crash",
            "Its host refuses connections; simulated round trips of 10 to 40 ms",
            Lower,
            failover("kill", "leader killed"),
        ),
        (
            "Median write gap after the leader's partition",
            "The same round trips",
            Lower,
            failover("isolate", "leader region isolated"),
        ),
        (
            "Most Kubernetes nodes",
            "Simulated requests of kube-apiserver, with a p99 under 500 ms",
            Higher,
            most_nodes(),
        ),
        (
            "Puts per second",
            "etcd's `benchmark` tool with 1,000 clients; the members share one core",
            Higher,
            performance("full-load", "`benchmark`: put", 1),
        ),
        (
            "CPU time per put",
            "1,000 puts/s; all members",
            Lower,
            performance("fixed-rate", "`put-1000`", 3),
        ),
        (
            "Time for 20 concurrent lists of 100 MB",
            "Beside 500 puts/s, which wait for the lists with etcd",
            Lower,
            performance("beside", "`beside-lists`", 4),
        ),
        (
            "Compaction after 40 s at full load",
            "Orrery has accepted more writes in that time",
            Lower,
            performance("other", "`put-compacted`: final compaction", 1),
        ),
        (
            "Bytes written per put",
            "The same load, with a compaction every 10 s; all members",
            Lower,
            performance("full-load", "`put-compacted`", 5),
        ),
    ]
}

fn gray_failure(fault: &str) -> Pair {
    let row = Report::stored("gray-failures").row(&format!("{fault} "));
    ([0, 1].map(|position| format!("{} %", part(&row[1], position))), row_origin(&row))
}

fn failover(scenario: &str, row: &str) -> Pair {
    let row = Report::page("availability").row(row);
    ([1, 2].map(|column| part(&row[column], 0).to_owned()), saved("availability", scenario))
}

fn most_nodes() -> Pair {
    let report = Report::stored("kubernetes/load");
    let format = |count: String| orrery_plot::Unit::Count.format(number(&count));
    (kubernetes::most_nodes(&report).map(format), report.origin("load"))
}

fn performance(section: &str, row: &str, column: usize) -> Pair {
    let cell =
        Report::page("performance").after(&format!("generated: {section}")).cell(row, column);
    let scenario = row.split('`').nth(1).unwrap();
    ([0, 1].map(|position| part(&cell, position).to_owned()), saved("performance", scenario))
}

fn saved(suite: &str, name: &str) -> Record<()> {
    let records = results::read::<IgnoredAny>(format!("benches/results/{suite}.jsonl").as_ref());
    let record = records.unwrap().into_iter().find(|record| record.scenario == name);
    let Record { scenario, commit, machine, .. } = record.unwrap();
    Record { scenario, commit, machine, result: () }
}
