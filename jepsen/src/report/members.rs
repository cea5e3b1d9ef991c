//! Report section: each member's role, apply lag and database size over time.

use std::{collections::BTreeMap, fmt::Write as _};

use orrery_plot::{
    Axis, Backdrop, Chart, Colour, Entry, Marks, PALETTE, Point, Row, Scale, Segment, Series,
    Strips, Swatch, Unit,
};

use crate::{
    history::{FinalState, History, MemberIndex, MemberState, Nanos, Sample},
    stats::{self, seconds},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    Learner,
    Unreachable,
}

impl Role {
    const ALL: [(Role, &str, Colour); 4] = [
        (Role::Leader, "leader (with its term)", "var(--leader)"),
        (Role::Follower, "follower", "var(--follower)"),
        (Role::Learner, "learner", "var(--learner)"),
        (Role::Unreachable, "unreachable", "var(--down)"),
    ];

    fn from_state(state: Option<&MemberState>) -> Role {
        match state {
            None => Role::Unreachable,
            Some(state) if state.leads => Role::Leader,
            Some(state) if state.is_learner => Role::Learner,
            Some(_) => Role::Follower,
        }
    }

    fn index(self) -> usize {
        Role::ALL.iter().position(|(role, ..)| *role == self).unwrap_or(0)
    }
}

/// A run of samples with the same role and term.
#[derive(Debug, PartialEq, Eq)]
struct Span {
    role: Role,
    term: Option<u64>,
    from: Nanos,
    to: Nanos,
}

pub(super) fn write(html: &mut String, history: &History, backdrop: &Backdrop) {
    html.push_str("<section id=\"members\"><h2>Members</h2>\n");
    hashes(html, &history.ending);
    let members = by_member(history);
    if members.is_empty() {
        html.push_str("<p>No member samples.</p></section>\n");
        return;
    }
    let end = stats::end(history);
    let rows = members.iter().map(|(member, samples)| Row {
        label: format!("member {member}"),
        segments: spans(samples, end).iter().map(segment).collect(),
    });
    let states = Role::ALL.map(|(_, name, colour)| Entry {
        name: name.to_owned(),
        colour,
        swatch: Swatch::Area,
    });
    let strips = Strips {
        title: "Role of each member over time".to_owned(),
        x: Axis::time(seconds(end)),
        backdrop: backdrop.clone(),
        states: states.to_vec(),
        rows: rows.collect(),
    };
    html.push_str(&strips.figure());
    let chart = |title: &str, label, unit, series| Chart {
        title: title.to_owned(),
        height: 150.0,
        x: Axis::time(seconds(end)),
        y: Axis::fitted(label, Scale::Linear, unit),
        backdrop: backdrop.without_legend(),
        series,
    };
    html.push_str("<h3>Apply lag behind the most advanced member</h3>\n");
    let lag = curves(&members, &apply_lag(&history.samples));
    html.push_str(&chart("Apply lag in entries", "lag", Unit::Count, lag).figure());
    html.push_str("<h3>Size of the store</h3>\n");
    let size = curves(&members, &|state, _| state.db_size as f64);
    html.push_str(&chart("Size of each member's store", "size", Unit::Bytes, size).figure());
    html.push_str("</section>\n");
}

/// Renders the final hashes. The `hashes` checker provides the verdict.
fn hashes(html: &mut String, ending: &FinalState) {
    if ending.hashes.is_empty() {
        return;
    }
    let mut groups: BTreeMap<(u32, i64), Vec<String>> = BTreeMap::new();
    for (member, hash) in &ending.hashes {
        groups.entry(*hash).or_default().push(member.to_string());
    }
    let text: Vec<_> = groups
        .iter()
        .map(|((hash, compacted), members)| {
            let members = members.join(", ");
            format!("<code>{hash:08x}</code> (compacted at {compacted}) at {members}")
        })
        .collect();
    let (revision, text) = (ending.hash_revision, text.join("; "));
    let _ = writeln!(html, "<p>Hash of the store at revision {revision}: {text}.</p>");
}

fn by_member(history: &History) -> BTreeMap<MemberIndex, Vec<&Sample>> {
    let mut members: BTreeMap<MemberIndex, Vec<&Sample>> = BTreeMap::new();
    for sample in &history.samples {
        members.entry(sample.member).or_default().push(sample);
    }
    for samples in members.values_mut() {
        samples.sort_by_key(|sample| sample.at);
    }
    members
}

/// Merges samples into spans. Each sample holds until the member's next sample.
fn spans(samples: &[&Sample], end: Nanos) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for (i, sample) in samples.iter().enumerate() {
        let role = Role::from_state(sample.state.as_ref());
        let term = sample.state.as_ref().map(|state| state.term);
        let (from, to) = (sample.at, samples.get(i + 1).map_or(end, |next| next.at));
        match spans.last_mut() {
            Some(last) if last.role == role && last.term == term => last.to = to,
            _ => spans.push(Span { role, term, from, to }),
        }
    }
    spans
}

fn segment(span: &Span) -> Segment {
    let (from, to) = (seconds(span.from), seconds(span.to));
    let (_, name, _) = Role::ALL[span.role.index()];
    let name = name.split(" (").next().unwrap_or(name);
    let term = span.term.map(|term| format!("term {term}")).unwrap_or_default();
    Segment {
        from,
        to,
        state: span.role.index(),
        label: if span.role == Role::Leader { term.clone() } else { String::new() },
        ink: "var(--on-strong)",
        title: format!("{name} {term} from {from:.1} s to {to:.1} s"),
    }
}

/// Returns a function giving a member's lag behind the highest applied index seen by that time.
fn apply_lag(samples: &[Sample]) -> impl Fn(&MemberState, Nanos) -> f64 {
    let mut applied: Vec<_> = samples
        .iter()
        .filter_map(|sample| sample.state.as_ref().map(|state| (sample.at, state.applied)))
        .collect();
    applied.sort_unstable();
    let mut max = 0;
    for (_, index) in &mut applied {
        max = max.max(*index);
        *index = max;
    }
    move |state, at| {
        let count = applied.partition_point(|(time, _)| *time <= at);
        let max = count.checked_sub(1).map_or(0, |i| applied[i].1);
        max.saturating_sub(state.applied) as f64
    }
}

fn curves(
    members: &BTreeMap<MemberIndex, Vec<&Sample>>,
    value: &dyn Fn(&MemberState, Nanos) -> f64,
) -> Vec<Series> {
    let point = |sample: &&Sample| {
        let y = sample.state.as_ref().map_or(f64::NAN, |state| value(state, sample.at));
        Point::new(seconds(sample.at), y)
    };
    let series = |(i, (member, samples)): (usize, (&MemberIndex, &Vec<&Sample>))| Series {
        name: format!("member {member}"),
        colour: PALETTE[i % PALETTE.len()],
        marks: Marks::Line,
        points: samples.iter().map(point).collect(),
    };
    members.iter().enumerate().map(series).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_equal_samples_into_spans() {
        let state = |leads, term| Some(MemberState { leads, term, ..MemberState::default() });
        let states = [state(false, 1), state(false, 1), None, state(true, 2)];
        let samples: Vec<_> =
            (0..).zip(states).map(|(at, state)| Sample { at: at * 10, member: 0, state }).collect();
        let samples: Vec<_> = samples.iter().collect();
        let span = |role, term, from, to| Span { role, term, from, to };
        assert_eq!(
            spans(&samples, 50),
            [
                span(Role::Follower, Some(1), 0, 20),
                span(Role::Unreachable, None, 20, 30),
                span(Role::Leader, Some(2), 30, 50),
            ]
        );
    }
}
