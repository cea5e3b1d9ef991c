//! Formats a scenario's results.

use crate::{
    measurement::{Series, Target, try_median},
    rows::Scenario,
};
use orrery_testkit::{
    results::{Table, verdict},
    statistics::quantile,
};

/// Returns a table that describes the scenario, and one with its medians.
pub(crate) fn tables(scenario: &Scenario, lines: &[Series]) -> [Table; 2] {
    let rounds = lines.first().map_or(0, |series| series.ours.len());
    let about = [format!("`{}`", scenario.name), scenario.title.to_owned(), rounds.to_string()];
    let head = ["metric", "Orrery", "other", "ratio", "rounds", "target", "verdict"];
    [
        Table::new(["scenario", "workload", "rounds"], [about]),
        Table::new(head, lines.iter().map(cells)),
    ]
}

fn cells(line: &Series) -> [String; 7] {
    let show = |value| line.unit.plot_unit().format(value);
    let mut ratios = line.ratios();
    let (min, max) = (quantile(&mut ratios, 0.0), quantile(&mut ratios, 1.0));
    // The rounds disagree about which server is better.
    let mark = if min < 1.0 && max > 1.0 { "~" } else { "" };
    let target = line.target.map(|target| match target {
        Target::AtLeast(min) => format!("≥ {}", show(min)),
        Target::AtMost(max) => format!("≤ {}", show(max)),
        Target::RatioAtLeast(min) => format!("ratio ≥ {min}"),
        Target::RatioAtMost(max) => format!("ratio ≤ {max}"),
    });
    [
        Some(line.what.clone()),
        try_median(&line.ours).map(show),
        try_median(&line.other).map(show),
        try_median(&ratios).map(|ratio| format!("{mark}{ratio:.2}")),
        (ratios.len() > 1).then(|| format!("{min:.2} to {max:.2}")),
        target,
        line.is_met().map(verdict),
    ]
    .map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::Unit;

    #[test]
    fn cells_show_both_servers_and_whether_the_rounds_agree() {
        let figures = |ours: &[f64], other: &[f64]| {
            let (what, unit) = (String::new(), Unit::Count);
            let series =
                Series { what, unit, target: None, ours: ours.into(), other: other.into() };
            cells(&series)[1..4].to_vec()
        };
        assert_eq!(figures(&[1.0, 2.0, 3.0], &[4.0; 3]), ["2", "4", "0.50"]);
        assert_eq!(figures(&[1.0, 2.0, 5.0], &[4.0; 3]), ["2", "4", "~0.50"]);
        assert_eq!(figures(&[0.0], &[0.0]), ["0", "0", ""]);
        assert_eq!(figures(&[7.0], &[]), ["7", "", ""]);
    }
}
