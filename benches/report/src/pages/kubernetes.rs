//! The tables of the Kubernetes page, selected from the output of each scenario.

use orrery_testkit::results::{Block, Table};

use super::Sections;
use crate::{
    lookup::{Report, Suite},
    markdown::origins,
};

/// A row's label on the page, and the start of the stored row.
type Rows = [(&'static str, &'static str)];

const SOAK: &Rows = &[
    ("Probes that succeeded", "probes that succeeded"),
    ("Acknowledged writes that were checked", "acknowledged writes"),
    ("Pods replaced", "pods replaced"),
    ("Restarts of the controller manager", "kube-controller-manager restarts"),
    ("Restarts of the scheduler", "kube-scheduler restarts"),
    ("Violations", "violations"),
];

const FAULTS: &Rows = &[
    ("Longest write gap: leader killed", "the leader is killed"),
    ("Longest write gap: leader paused", "the leader is paused"),
    ("Longest write gap: leader partitioned", "the leader is partitioned"),
    ("Longest write gap: leader replaced", "the leader is replaced"),
    ("Longest write gap: follower killed", "a follower is killed"),
    ("Longest write gap: follower paused", "a follower is paused"),
    ("Longest write gap: follower partitioned", "a follower is partitioned"),
    ("Longest write gap: follower replaced", "a member is replaced"),
    ("Failed requests, all retried", "faults: failed requests"),
    ("Restarts of the controller manager", "kube-controller-manager restarts"),
    ("Restarts of the scheduler", "kube-scheduler restarts"),
    ("Violations", "violations"),
];

const LOAD_P99: &Rows = &[
    ("p99 of Lease updates, ms", "lease update"),
    ("p99 of pod creations, ms", "pod create"),
    ("p99 of consistent reads, ms", "consistent read"),
    ("p99 of pages of 10,000 objects, ms", "list page"),
    ("p99 of watch events, ms", "watch: lease update"),
];

const LOAD_TOTALS: &Rows = &[
    ("Failed requests", "failed requests"),
    ("CPU time of all members, s", "CPU seconds, all members"),
    ("Resident memory of the largest member, MiB", "RSS of the largest member"),
    ("Of that, anonymous, MiB", "anonymous RSS"),
];

const CONTROL_PLANE: &Rows = &[
    ("p50 of Lease updates, ms", "lease update, p50"),
    ("p99 of Lease updates, ms", "lease update, p99"),
    ("p99 of pod creations, ms", "pod create, p99"),
    ("p99 from a pod's creation until it runs, ms", "pod: from create to running, p99"),
    ("Failed requests", "failed load generator requests"),
    ("CPU time of all members, s", "CPU seconds, all members"),
    ("Resident memory of the largest member, MiB", "RSS of the largest member"),
];

const LARGE_STORE: &Rows = &[
    ("Compaction, s", "compact, s"),
    ("Peak resident memory, MiB", "peak RSS"),
    ("Requests", "requests"),
    ("Failed requests", "failed requests"),
    ("p99 of Lease updates, ms", "lease update p99"),
];

const REPLACE_MEMBER: &Rows = &[
    ("From adding the new member until it votes, s", "add, catch up"),
    ("Its peak resident memory, MiB", "peak RSS"),
    ("Requests", "requests"),
    ("Failed requests", "failed requests"),
    ("p99 of Lease updates, ms", "lease update p99"),
];

const CONNECTIONS: &Rows = &[
    ("Resident memory of a member, MiB", "RSS, MiB"),
    ("CPU time of a member, s", "CPU seconds"),
    ("p99 of watch events, ms", "watch delay p99"),
];

const WATCH: &Rows =
    &[("p99 of watch events, ms", "watch delay p99"), ("Longest, ms", "watch delay max")];

pub(super) fn sections(suite: &Suite) -> Sections {
    let table = |name, head: &[&str], rows| {
        let columns = Vec::from_iter(1..head.len());
        vec![Table::new(head, select(suite.report(name), rows, &columns)).into()]
    };
    let compared = |name, rows| (name, table(name, &["", "Orrery", "etcd"], rows));
    let alone = |name, rows| (name, table(name, &["", "Orrery"], rows));
    let mut soak = alone("soak", SOAK);
    soak.1.push(suite.joined(&["member without restarts"]).into());
    Sections::from([
        ("origins", vec![origins(&suite.0)]),
        soak,
        compared("scenario", FAULTS),
        ("load", load(suite.report("load"))),
        compared("control-plane", CONTROL_PLANE),
        alone("large-store", LARGE_STORE),
        alone("replace-member", REPLACE_MEMBER),
        compared("connections", CONNECTIONS),
        ("list-and-watch", vec![list_and_watch(suite.report("list-and-watch")).into()]),
    ])
}

fn select(report: Report, rows: &Rows, columns: &[usize]) -> Vec<Vec<String>> {
    let select = |&(label, name): &(&str, &str)| {
        let cells = columns.iter().map(|column| report.cell(name, *column));
        [label].into_iter().chain(cells).map(str::to_owned).collect()
    };
    rows.iter().map(select).collect()
}

fn load(report: Report) -> Vec<Block> {
    let [small, large] = ["1000 nodes", "5000 nodes"].map(|size| {
        let report = report.from(size);
        [select(report, LOAD_P99, &[4, 8]), select(report, LOAD_TOTALS, &[1, 2])].concat()
    });
    let rows = small.iter().zip(&large).map(|(small, large)| [small, &large[1..]].concat());
    let head = ["", "1,000 nodes: Orrery", "etcd", "5,000 nodes: Orrery", "etcd"];
    let [ours, etcd] = most_nodes(report);
    let most = ["Most nodes with a p99 of Lease updates under 500 ms", ours, etcd];
    let most = Table::new(["", "Orrery", "etcd"], [most.map(str::to_owned)]);
    vec![Table::new(head, rows).into(), most.into()]
}

/// Returns the most nodes that Orrery and etcd have sustained in the report of `load`.
pub(super) fn most_nodes(report: Report<'_>) -> [&str; 2] {
    ["orrery", "etcd"].map(|server| report.from("Most nodes").cell(server, 1))
}

fn list_and_watch(report: Report) -> Table {
    let lists =
        [("No list", "no list"), ("`Range`", "Range, limit"), ("`RangeStream`", "RangeStream")];
    let rows = lists.into_iter().flat_map(|(label, head)| {
        let report = report.from(head);
        let mut rows = select(report, WATCH, &[1, 2]);
        if head != "no list" {
            rows.extend(select(report, &[("Lists served", "lists")], &[1, 2]));
        }
        rows.into_iter().map(move |row| [vec![label.to_owned()], row].concat())
    });
    Table::new(["beside", "", "Orrery", "etcd"], rows)
}
