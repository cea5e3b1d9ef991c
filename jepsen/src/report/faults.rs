//! Report section: fault bands behind the plots, and the fault table.

use std::fmt::Write as _;

use orrery_plot::{
    Backdrop, Band, Colour, Column, Entry, LANES, Rule, Swatch, Unit, markup::escape, table,
};

use crate::{
    history::{Fault, History},
    stats::{self, seconds},
};

/// Fault category. Each has its own lane and colour, as in Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    Process,
    Pause,
    Partition,
    Packet,
    Clock,
    Disk,
    Shrink,
    Grow,
    Leader,
    Compact,
    Defragment,
    Other,
}

impl Family {
    const ALL: [Family; LANES] = [
        Family::Process,
        Family::Pause,
        Family::Partition,
        Family::Packet,
        Family::Clock,
        Family::Disk,
        Family::Shrink,
        Family::Grow,
        Family::Leader,
        Family::Compact,
        Family::Defragment,
        Family::Other,
    ];

    /// Returns the first family with a prefix that matches a word in the fault's name.
    fn classify(name: &str) -> Family {
        let name = name.to_lowercase();
        let words: Vec<_> = name.split(|c: char| !c.is_ascii_alphanumeric()).collect();
        let has = |prefix: &&str| words.iter().any(|word| word.starts_with(*prefix));
        let found = Family::ALL.into_iter().find(|family| family.prefixes().iter().any(&has));
        found.unwrap_or(Family::Other)
    }

    fn prefixes(self) -> &'static [&'static str] {
        match self {
            Family::Process => &["kill", "stop", "power", "crash", "restart"],
            Family::Pause => &["pause"],
            Family::Partition => &[
                "partition",
                "bridge",
                "ring",
                "halves",
                "majorit",
                "way",
                "isolat",
                "flap",
                "peer",
                "client",
            ],
            Family::Packet => &[
                "packet",
                "loss",
                "delay",
                "latency",
                "duplicat",
                "reorder",
                "bandwidth",
                "reset",
                "corrupt",
                "tcp",
                "net",
                "lag",
                "rough",
            ],
            Family::Clock => &["clock", "time", "skew"],
            Family::Disk => &["disk", "file", "eio", "bit", "flip", "truncat", "fsync", "wipe"],
            Family::Shrink => &["shrink", "remove"],
            Family::Grow => &["grow", "add", "promote", "learner", "member", "replace"],
            Family::Leader => &["leader", "transfer"],
            Family::Compact => &["compact"],
            Family::Defragment => &["defrag", "snapshot"],
            Family::Other => &[],
        }
    }

    fn colour(self) -> Colour {
        match self {
            Family::Process => "#E9A4A0",
            Family::Pause => "#A0B1E9",
            Family::Partition => "#E9DCA0",
            Family::Packet => "#D1E8A0",
            Family::Clock => "#A0E9E3",
            Family::Disk => "#99F2E2",
            Family::Grow => "#E9A0E6",
            Family::Shrink => "#ACA0E9",
            Family::Leader => "#E9BD91",
            Family::Compact => "var(--compact)",
            Family::Defragment => "var(--defragment)",
            Family::Other => "#B5B9BE",
        }
    }

    fn lane(self) -> usize {
        Family::ALL.iter().position(|family| *family == self).unwrap_or(LANES - 1)
    }

    /// Returns whether the fault is instantaneous, and so drawn as a line instead of a band.
    fn is_instant(self) -> bool {
        matches!(self, Family::Compact | Family::Defragment)
    }
}

/// Builds the plot backdrop for a run's faults. The legend lists only faults that occurred.
pub(crate) fn backdrop(history: &History) -> Backdrop {
    let mut backdrop = Backdrop::default();
    let mut names: Vec<(Family, Vec<&str>)> = Vec::new();
    for fault in &history.faults {
        let family = Family::classify(&fault.name);
        let (from, to) = (seconds(fault.began), seconds(fault.ended.max(fault.began)));
        let title = tooltip(fault);
        if family.is_instant() {
            backdrop.rules.push(Rule { at: from, colour: family.colour(), title });
        } else {
            let (lane, colour) = (family.lane(), family.colour());
            backdrop.bands.push(Band { lane, from, to, colour, title });
        }
        match names.iter_mut().find(|(other, _)| *other == family) {
            Some((_, names)) if names.contains(&fault.name.as_str()) => {}
            Some((_, names)) => names.push(&fault.name),
            None => names.push((family, vec![&fault.name])),
        }
    }
    names.sort_by_key(|(family, _)| *family);
    // Drop empty lanes, which would push the others down over the data points.
    let lanes: Vec<_> = names.iter().filter(|(family, _)| !family.is_instant()).collect();
    for band in &mut backdrop.bands {
        let lane = lanes.iter().position(|(family, _)| family.lane() == band.lane);
        band.lane = lane.unwrap_or(LANES - 1);
    }
    backdrop.legend = names.iter().map(|(family, names)| entry(*family, names)).collect();
    backdrop
}

fn entry(family: Family, names: &[&str]) -> Entry {
    let swatch = if family.is_instant() { Swatch::Line } else { Swatch::Band };
    Entry { name: names.join(", "), colour: family.colour(), swatch }
}

fn members(fault: &Fault) -> String {
    let members: Vec<_> = fault.members.iter().map(usize::to_string).collect();
    if members.is_empty() { "–".to_owned() } else { members.join(", ") }
}

fn tooltip(fault: &Fault) -> String {
    let recovered = stats::recovery(fault)
        .map_or("not recovered".to_owned(), |t| format!("recovered after {}", show(t)));
    format!(
        "{} (members: {}), {} s to {} s, {recovered}\n{}",
        fault.name,
        members(fault),
        Unit::Time.format(seconds(fault.began)),
        Unit::Time.format(seconds(fault.ended)),
        fault.detail
    )
}

fn show(nanos: u64) -> String {
    Unit::Latency.format(seconds(nanos))
}

pub(super) fn write(html: &mut String, history: &History) {
    html.push_str("<section id=\"faults\"><h2>Faults</h2>\n");
    if history.faults.is_empty() {
        html.push_str("<p>No faults were injected.</p></section>\n");
        return;
    }
    let recoveries = history.faults.iter().filter_map(stats::recovery);
    if let Some(all) = stats::Quantiles::new(recoveries) {
        let _ = writeln!(
            html,
            "<p>From the end of a fault to the next acknowledged write: p50 {}, max {}.</p>",
            show(all.p50),
            show(all.max)
        );
    }
    let columns = [
        Column::Text("fault"),
        Column::Text("members"),
        Column::Number("from"),
        Column::Number("to"),
        Column::Number("recovered after"),
        Column::Text("action"),
        Column::Text("what shows that it took effect"),
    ];
    let rows: Vec<_> = history.faults.iter().map(row).collect();
    table(html, &columns, &rows);
    html.push_str("</section>\n");
}

fn row(fault: &Fault) -> Vec<String> {
    let chip = Family::classify(&fault.name).colour();
    let at = |nanos| format!("{:.1} s", seconds(nanos));
    let marks = match (fault.hit_leader, fault.quorum_lives) {
        (true, true) => "<br/><span class=\"soft\">hit the leader</span>",
        (true, false) => "<br/><span class=\"soft\">hit the leader, no quorum</span>",
        (false, false) => "<br/><span class=\"soft\">no quorum</span>",
        (false, true) => "",
    };
    let timed_out = || "<span class=\"violated\">timed out</span>".to_owned();
    let no_evidence = || "<span class=\"unknown\">none</span>".to_owned();
    vec![
        format!(
            "<span class=\"name\"><span class=\"chip\" style=\"background:{chip}\"></span>{}</span>\
             {marks}",
            escape(&fault.name)
        ),
        escape(&members(fault)),
        at(fault.began),
        at(fault.ended),
        stats::recovery(fault).map_or_else(timed_out, show),
        escape(&fault.detail),
        fault.evidence.as_deref().map_or_else(no_evidence, escape),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_faults_by_name() {
        for (name, family) in [
            ("kill", Family::Process),
            ("power-loss-minority", Family::Process),
            ("pause", Family::Pause),
            ("partition-leader", Family::Partition),
            ("peers-only", Family::Partition),
            ("packet-loss", Family::Packet),
            ("reordering", Family::Packet),
            ("clock-jump", Family::Clock),
            ("disk-full", Family::Disk),
            ("add-learner", Family::Grow),
            ("remove-member", Family::Shrink),
            ("leader-transfer", Family::Leader),
            ("compact", Family::Compact),
            ("defrag", Family::Defragment),
            ("unheard of", Family::Other),
        ] {
            assert_eq!(Family::classify(name), family, "{name}");
        }
    }
}
