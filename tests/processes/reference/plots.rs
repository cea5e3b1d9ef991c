//! Draws the plot of each benchmark page from the page's own tables, so that the two agree.

use std::fs;

use anyhow::{Context, Result};
use orrery_plot::{Axis, Bars, Entry, Group, PALETTE, Scale, Swatch, Unit};

use super::check_file;

/// A bar chart of some rows of a page.
struct Plot {
    page: &'static str,
    title: &'static str,
    scale: Scale,
    unit: Unit,
    /// Where a row has the figure of Orrery, and of etcd if it was measured: the column, and the
    /// position among the figures that ` / ` separates there. Both count from 0.
    series: &'static [(usize, usize)],
    /// The label of each group of bars, a text that precedes its row, and the row's first cell.
    rows: &'static [(&'static str, &'static str, &'static str)],
}

const RESULTS: &str = "## Results";

const PLOTS: &[Plot] = &[
    Plot {
        page: "availability",
        title: "Median write gap",
        scale: Scale::Linear,
        unit: Unit::Latency,
        series: &[(2, 0), (4, 0)],
        rows: &[
            ("Planned switch of the write region", "", "planned switch of the write region"),
            ("Leader killed", "", "leader killed, regional latency"),
            ("Leader's region isolated", "", "leader region isolated, regional latency"),
        ],
    },
    Plot {
        page: "backup-restore",
        title: "Duration",
        scale: Scale::Logarithmic,
        unit: Unit::Latency,
        series: &[(1, 0)],
        rows: &[
            ("Writes lost with all members, at worst", RESULTS, "S3, all members lost"),
            ("Undo of 1,000 objects", RESULTS, "undo of a namespace"),
            ("Repair of a corrupt member, at worst", RESULTS, "corruption, 100 times"),
            ("Restore of 1 GiB", RESULTS, "restore of 1024 MiB"),
        ],
    },
    Plot {
        page: "fault-tests",
        title: "Longest outage in a cell",
        scale: Scale::Linear,
        unit: Unit::Latency,
        series: &[(1, 0), (2, 0)],
        rows: &[
            ("A member is killed", "## Compared", "kill "),
            ("A member is paused", "## Compared", "pause "),
            ("The leader is partitioned", "## Compared", "partition-leader "),
            ("Rolling restart", "## Compared", "rolling "),
            ("A disk is full", "## Compared", "disk-full "),
            ("All members are killed", "## Compared", "kill-all "),
        ],
    },
    Plot {
        page: "gray-failures",
        title: "Failed requests, %",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(1, 0), (1, 1)],
        rows: &[
            ("The leader's disk hangs", RESULTS, "leader-disk-hung "),
            ("A follower's disk hangs", RESULTS, "follower-disk-hung "),
            ("The leader is isolated", RESULTS, "leader-isolated "),
            ("A follower is isolated", RESULTS, "follower-isolated "),
            ("One link is down", RESULTS, "link-down "),
            ("The leader is frozen", RESULTS, "leader-frozen "),
        ],
    },
    Plot {
        page: "kubernetes",
        title: "p99 of latency at 5,000 nodes, ms",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(4, 0), (8, 0)],
        rows: &[
            ("Lease update", "5000 nodes, latency", "lease update"),
            ("Pod creation", "5000 nodes, latency", "pod create"),
            ("Consistent read", "5000 nodes, latency", "consistent read"),
            ("Page of 10,000 objects", "5000 nodes, latency", "list page"),
            ("Watch event", "5000 nodes, latency", "watch: lease update"),
        ],
    },
    Plot {
        page: "migration",
        title: "Longest write gap in ten",
        scale: Scale::Linear,
        unit: Unit::Latency,
        series: &[(1, 0)],
        rows: &[
            ("Cutover", RESULTS, "whole: longest write gap in 10 cutovers"),
            ("Rollback", RESULTS, "whole: longest write gap in 10 rollbacks"),
            ("Cutover of a prefix", RESULTS, "prefix: longest write gap in 10 cutovers"),
            ("Rollback of a prefix", RESULTS, "prefix: longest write gap in 10 rollbacks"),
        ],
    },
    Plot {
        page: "performance",
        title: "CPU time per request, all members",
        scale: Scale::Logarithmic,
        unit: Unit::Latency,
        series: &[(1, 0), (2, 0)],
        rows: &[
            ("100 puts/s", "## put-100\n", "CPU time"),
            ("1,000 puts/s", "## put-1000\n", "CPU time"),
            ("Puts of etcd's benchmark tool", "## benchmark\n", "put: CPU time"),
            ("Puts at full load, TLS", "## put-tls\n", "CPU time"),
            ("Updates as by kube-apiserver, TLS", "## txn-tls\n", "CPU time"),
            ("Linearizable gets, TLS", "## get-tls\n", "linearizable: CPU time"),
            ("List of 10,000 keys", "## list\n", "pages of 500: CPU time"),
        ],
    },
    Plot {
        page: "rate-limits",
        title: "p99 beside a throttled tenant, relative to one within its limit",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(1, 0)],
        rows: &[
            ("Other tenants at 100 requests/s", RESULTS, "other tenants' p99 at 100 "),
            ("Other tenants at 500 requests/s", RESULTS, "other tenants' p99 at 500 "),
        ],
    },
    Plot {
        page: "security",
        title: "Additional CPU time, %",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(1, 0)],
        rows: &[
            ("Put with auditing", RESULTS, "put with auditing |"),
            ("Put with an audit log on every member", RESULTS, "put with auditing and"),
            ("Put with encryption", RESULTS, "put with encryption"),
            ("Uncached get with encryption", RESULTS, "get that misses the cache"),
        ],
    },
];

impl Plot {
    /// Draws the plot from the text of its page. Fails if a row or a figure is missing.
    fn draw(&self, page: &str) -> Result<String> {
        let group = |(label, after, start): &(&str, &str, &str)| -> Result<Group> {
            let row = find_row(page, after, start).with_context(|| format!("no row {start}"))?;
            let values = self.series.iter().map(|(column, position)| {
                let value = row.get(*column).and_then(|cell| figure(cell, *position));
                value.map(Some).with_context(|| format!("no figure in column {column} of {row:?}"))
            });
            Ok(Group { name: (*label).to_owned(), values: values.collect::<Result<_>>()? })
        };
        let is_compared = self.series.len() > 1;
        let order = if is_compared { ": Orrery above, etcd below" } else { "" };
        let title = format!("{}{order}", self.title);
        let names = ["Orrery", "etcd"].into_iter().zip(PALETTE).take(self.series.len());
        let entry = |(name, colour): (&str, _)| Entry {
            name: name.to_owned(),
            colour,
            swatch: Swatch::Area,
        };
        let bars = Bars {
            axis: Axis::fitted(&title, self.scale, self.unit),
            title,
            series: names.map(entry).collect(),
            reference: is_compared.then_some(1),
            groups: self.rows.iter().map(group).collect::<Result<_>>()?,
        };
        Ok(bars.to_svg())
    }
}

/// Returns the cells of the first table row behind `after` that begins with `start`.
fn find_row<'a>(page: &'a str, after: &str, start: &str) -> Option<Vec<&'a str>> {
    let mut rows = page.split_once(after)?.1.lines().filter_map(|line| line.strip_prefix("| "));
    Some(rows.find(|row| row.starts_with(start))?.split('|').map(str::trim).collect())
}

/// Parses one of the figures in a cell such as `190 ms / 0.40 s of 100`. Times become seconds.
fn figure(cell: &str, position: usize) -> Option<f64> {
    let mut words = cell.split(" / ").nth(position)?.split(' ');
    let number: f64 = words.next()?.replace(',', "").parse().ok()?;
    Some(match words.next() {
        Some("ms") => number / 1e3,
        Some("µs") => number / 1e6,
        _ => number,
    })
}

#[test]
fn figures_are_read_with_their_units() {
    assert_eq!(figure("190 ms / 0.40 s of 100", 0), Some(0.19));
    assert_eq!(figure("190 ms / 0.40 s of 100", 1), Some(0.4));
    assert_eq!(figure("1,500 µs", 0), Some(0.0015));
    assert_eq!(figure("+5.0 %", 0), Some(5.0));
    assert_eq!(figure("met", 0), None);
}

#[test]
fn benchmark_plots_are_current() -> Result<()> {
    for plot in PLOTS {
        let page = fs::read_to_string(format!("docs/reference/benchmarks/{}.md", plot.page))?;
        let file = format!("plots/{}.svg", plot.page);
        assert!(page.contains(&file), "{}.md does not show {file}", plot.page);
        let svg = plot.draw(&page).context(plot.page)?;
        check_file(&format!("docs/reference/benchmarks/{file}"), &svg);
    }
    Ok(())
}
