//! Report header: run parameters, overall verdict, and the command to reproduce the run.

use std::fmt::Write as _;

use orrery_plot::{
    Unit,
    markup::{escape, grouped, shorten},
};

use super::{Links, verdicts};
use crate::{
    check::{CheckResult, Verdict},
    history::{History, Kind, Run},
    stats::{self, Counts, Quantiles, operations, seconds},
};

/// Maximum length of the evidence in the header. The checker section has the full text.
const PREVIEW_CHARS: usize = 240;

const SECTIONS: [(&str, &str); 7] = [
    ("checkers", "Checkers"),
    ("latency", "Latency"),
    ("throughput", "Throughput"),
    ("members", "Members"),
    ("faults", "Faults"),
    ("errors", "Errors"),
    ("timeline", "Timeline"),
];

pub(super) fn write(html: &mut String, history: &History, results: &[CheckResult], links: &Links) {
    let run = &history.run;
    let _ = write!(
        html,
        "<h1>{} under {}</h1>\n<p class=\"soft\">{} · {} members · seed {} · {} s · {}</p>\n",
        escape(&run.workload),
        escape(&run.nemesis),
        escape(&run.server),
        run.members,
        run.seed,
        seconds(run.duration).round(),
        escape(&run.began_at)
    );
    banner(html, history, results);
    stats(html, history);
    let _ = writeln!(html, "<p>To reproduce: <code>{}</code></p>", escape(&command(run)));
    html.push_str("<nav class=\"contents\" aria-label=\"Contents\">");
    for (id, name) in SECTIONS {
        let _ = write!(html, "<a href=\"#{id}\">{name}</a>");
    }
    html.push_str("</nav>\n<p id=\"files\">Files: ");
    let history = links.history.iter().map(|url| ("history", url.as_str()));
    let others = links.others.iter().map(|(name, url)| (name.as_str(), url.as_str()));
    let all: Vec<_> = history
        .chain(others)
        .map(|(name, url)| format!("<a href=\"{}\">{}</a>", escape(url), escape(name)))
        .collect();
    html.push_str(&if all.is_empty() { "none were kept".to_owned() } else { all.join(" · ") });
    html.push_str("</p>\n");
}

/// Returns the command that reproduces the run.
fn command(run: &Run) -> String {
    let server = match run.server.starts_with("etcd") {
        true => " --server etcd",
        false => "",
    };
    let Run { workload, nemesis, seed, members, .. } = run;
    format!(
        "jepsen run{server} --workload {workload} --nemesis {nemesis} --seed {seed} \
         --members {members}"
    )
}

fn banner(html: &mut String, history: &History, results: &[CheckResult]) {
    let overall = stats::overall(results);
    let label = verdicts::label(&overall);
    let names = |want: &str| {
        let matching = results.iter().filter(|r| verdicts::label(&r.verdict) == want);
        matching.map(|r| r.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let summary = match &overall {
        Verdict::Unknown(_) if results.is_empty() => "Nothing was checked.".to_owned(),
        Verdict::Valid => format!("All {} checkers passed.", results.len()),
        Verdict::Violated(_) => format!("A guarantee was violated: {}.", names("violated")),
        Verdict::Unknown(_) => format!("Inconclusive: {}.", names("unknown")),
    };
    let _ = write!(
        html,
        "<section class=\"banner {label}\"><div class=\"verdict {label}\">{}</div>\n<p>{}</p>\n",
        label.to_uppercase(),
        escape(&summary)
    );
    let first = results.iter().find(|r| verdicts::label(&r.verdict) == label);
    let reason = verdicts::reason(&overall).filter(|_| label != "valid");
    if let Some(reason) = first.and_then(|r| verdicts::reason(&r.verdict)).or(reason) {
        let _ = writeln!(html, "<pre>{}</pre>", escape(&shorten(reason, PREVIEW_CHARS)));
        html.push_str("<p><a href=\"#checkers\">Full details</a></p>\n");
    }
    let ending = &history.ending;
    let crashes = ending.panics.iter().chain(&ending.ended_alone);
    let crashes: Vec<_> =
        crashes.map(|(member, line)| format!("member {member}: {line}")).collect();
    if !crashes.is_empty() {
        let _ = writeln!(html, "<pre>{}</pre>", escape(&crashes.join("\n")));
    }
    html.push_str("</section>\n");
}

fn stats(html: &mut String, history: &History) {
    let operations = operations(history);
    let counts = Counts::new(&operations);
    let ok = operations.iter().filter(|operation| operation.kind == Kind::Ok);
    let latency = Quantiles::new(ok.map(stats::Operation::latency));
    let show = |nanos| Unit::Latency.format(seconds(nanos));
    let rate = counts.ok as f64 / stats::workload_seconds(history);
    let recoveries: Vec<_> = history.faults.iter().map(stats::recovery).collect();
    let slowest = recoveries.iter().flatten().max().map_or("–".to_owned(), |t| show(*t));
    let timeouts = recoveries.iter().filter(|recovery| recovery.is_none()).count();
    let healed = history.ending.healed_in.map_or("timed out".to_owned(), show);
    let stats = [
        (
            "operations",
            grouped(counts.total()),
            match history.calls.len() {
                0 => String::new(),
                calls => format!("{} requests", grouped(calls as u64)),
            },
        ),
        ("ok", grouped(counts.ok), format!("{} /s", Unit::Count.format(rate))),
        ("fail · info", format!("{} · {}", grouped(counts.fail), grouped(counts.info)), {
            "definite · indeterminate".to_owned()
        }),
        (
            "latency p50",
            latency.map_or("–".to_owned(), |q| show(q.p50)),
            latency.map_or(String::new(), |q| format!("p99 {}", show(q.p99))),
        ),
        ("faults", history.faults.len().to_string(), {
            let leaders = history.faults.iter().filter(|fault| fault.hit_leader).count();
            format!("{leaders} hit the leader")
        }),
        ("leaders lost", stats::leaders_lost(history).to_string(), String::new()),
        (
            "slowest recovery",
            slowest,
            match timeouts {
                0 => String::new(),
                timeouts => format!("{timeouts} timed out"),
            },
        ),
        ("healed in", healed, String::new()),
    ];
    html.push_str("<dl class=\"facts\">\n");
    for (name, value, detail) in stats {
        let _ = writeln!(
            html,
            "<div><dt>{name}</dt><dd>{} <small>{}</small></dd></div>",
            escape(&value),
            escape(&detail)
        );
    }
    html.push_str("</dl>\n");
}
