//! Draws the plot of each benchmark page from the page's own tables, so that the two agree.

use orrery_plot::{Axis, Bars, Entry, Group, PALETTE, Scale, Swatch, Unit};

use super::Pages;
use crate::lookup::{number, part};

/// A bar chart of some rows of a page.
struct Plot {
    page: &'static str,
    title: &'static str,
    scale: Scale,
    unit: Unit,
    /// Where a row has the figure of Orrery, and of etcd if it was measured: the column, and the
    /// position among the figures that ` / ` separates there. Both count from 0.
    series: &'static [(usize, usize)],
    /// The label of each group of bars, the section with its row, and the row's name.
    rows: &'static [(&'static str, &'static str, &'static str)],
}

const RESULTS: &str = "results";

const PLOTS: &[Plot] = &[
    Plot {
        page: "availability",
        title: "Median write gap",
        scale: Scale::Linear,
        unit: Unit::Latency,
        series: &[(1, 0), (2, 0)],
        rows: &[
            ("Planned switch of the write region", RESULTS, "planned switch of the write region"),
            ("Leader killed", RESULTS, "leader killed, regional latency"),
            ("Leader's region isolated", RESULTS, "leader region isolated, regional latency"),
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
            ("A member is killed", RESULTS, "kill"),
            ("A member is paused", RESULTS, "pause"),
            ("The leader is partitioned", RESULTS, "partition-leader"),
            ("Rolling restart", RESULTS, "rolling"),
            ("A disk is full", RESULTS, "disk-full"),
            ("All members are killed", RESULTS, "kill-all"),
        ],
    },
    Plot {
        page: "gray-failures",
        title: "Failed requests, %",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(1, 0), (1, 1)],
        rows: &[
            ("The leader's disk hangs", RESULTS, "leader-disk-hung"),
            ("A follower's disk hangs", RESULTS, "follower-disk-hung"),
            ("The leader is isolated", RESULTS, "leader-isolated"),
            ("A follower is isolated", RESULTS, "follower-isolated"),
            ("One link is down", RESULTS, "link-down"),
            ("The leader is frozen", RESULTS, "leader-frozen"),
        ],
    },
    Plot {
        page: "kubernetes",
        title: "p99 of latency at 5,000 nodes, ms",
        scale: Scale::Linear,
        unit: Unit::Count,
        series: &[(3, 0), (4, 0)],
        rows: &[
            ("Lease update", "load", "p99 of Lease updates"),
            ("Pod creation", "load", "p99 of pod creations"),
            ("Consistent read", "load", "p99 of consistent reads"),
            ("Page of 10,000 objects", "load", "p99 of pages"),
            ("Watch event", "load", "p99 of watch events"),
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
        series: &[(3, 0), (3, 1)],
        rows: &[
            ("100 puts/s", "fixed-rate", "`put-100`"),
            ("1,000 puts/s", "fixed-rate", "`put-1000`"),
            ("Puts of etcd's benchmark tool", "full-load", "`benchmark`: put"),
            ("Puts at full load, TLS", "full-load", "`put-tls`"),
            ("Updates as by kube-apiserver, TLS", "full-load", "`txn-tls`"),
            ("Linearizable gets, TLS", "full-load", "`get-tls`: linearizable"),
            ("List of 10,000 keys", "lists", "`list`: pages of 500"),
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
            ("Put with auditing", RESULTS, "put with auditing"),
            ("Put with an audit log on every member", RESULTS, "put with auditing and"),
            ("Put with encryption", RESULTS, "put with encryption"),
            ("Uncached get with encryption", RESULTS, "get that misses the cache"),
        ],
    },
];

impl Plot {
    fn draw(&self, pages: &Pages) -> String {
        let group = |(label, section, row): &(&str, &str, &str)| {
            let section = pages.section(self.page, section);
            let value = |&(column, position)| number(part(section.cell(row, column), position));
            Group {
                name: (*label).to_owned(),
                values: self.series.iter().map(value).map(Some).collect(),
            }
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
            groups: self.rows.iter().map(group).collect(),
        };
        bars.to_svg()
    }
}

/// Returns the plot of `page` as SVG, if it has one.
pub(super) fn draw(pages: &Pages, page: &str) -> Option<String> {
    PLOTS.iter().find(|plot| plot.page == page).map(|plot| plot.draw(pages))
}
