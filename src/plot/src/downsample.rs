//! Downsampling that preserves a plot's appearance.

use std::collections::HashSet;

/// The most dots that a browser still scrolls smoothly.
const MAX_DOTS: usize = 30_000;

/// Keeps one dot per cell of a pixel grid. Cells start at 0.5 pixels and grow until at most
/// [`MAX_DOTS`] remain. The extremes of each column are preserved to within one cell.
pub(crate) fn dots(dots: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let mut cell = 0.5;
    loop {
        let mut seen = HashSet::with_capacity(dots.len().min(MAX_DOTS * 2));
        let snap = |v: f64| (v / cell).round() as i64;
        let kept: Vec<_> =
            dots.iter().copied().filter(|(x, y)| seen.insert((snap(*x), snap(*y)))).collect();
        if kept.len() <= MAX_DOTS || cell > 64.0 {
            return kept;
        }
        cell *= 1.25;
    }
}

/// Keeps the first, lowest, highest and last point of each pixel column. `points` are in pixels and
/// sorted by x.
pub(crate) fn line(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let mut kept = Vec::new();
    for column in points.chunk_by(|a, b| a.0.round() == b.0.round()) {
        if column.len() <= 4 {
            kept.extend_from_slice(column);
            continue;
        }
        let by_height = |a: &usize, b: &usize| column[*a].1.total_cmp(&column[*b].1);
        let lowest = (0..column.len()).min_by(by_height).unwrap_or(0);
        let highest = (0..column.len()).max_by(by_height).unwrap_or(0);
        let mut indices = [0, lowest, highest, column.len() - 1];
        indices.sort_unstable();
        kept.extend(indices.map(|i| column[i]));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_keeps_outliers() {
        let many: Vec<_> = (0..400_000)
            .map(|point| (f64::from(point % 1000), f64::from(point / 1000 * 7 % 300)))
            .chain([(500.0, 10_000.0)])
            .collect();
        let kept = dots(&many);
        assert!(kept.len() <= MAX_DOTS, "{}", kept.len());
        assert!(kept.contains(&(500.0, 10_000.0)));
        assert!(kept.len() > MAX_DOTS / 4, "{}", kept.len());
    }

    #[test]
    fn small_inputs_are_unchanged() {
        let few = [(1.0, 1.0), (2.0, 1.0), (2.0, 5.5)];
        assert_eq!(dots(&few), few);
        assert_eq!(line(&few), few);
    }

    #[test]
    fn line_keeps_peaks() {
        let mut points: Vec<_> = (0..10_000).map(|point| (f64::from(point) / 100.0, 1.0)).collect();
        points[5005].1 = 99.0;
        let kept = line(&points);
        assert!(kept.len() < 500, "{}", kept.len());
        assert!(kept.contains(&(50.05, 99.0)));
    }
}
