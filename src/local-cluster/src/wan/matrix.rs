//! The matrix of round-trip times between regions.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Default round-trip time between zones of one region, in milliseconds.
const INTRA_REGION_MS: f64 = 1.0;

/// Larger values exceed any real network and are rejected as typos.
const ROUND_TRIP_MAX: f64 = 60_000.0;

/// The two directions of a pair may be measured separately. A value above twice the other plus this
/// many milliseconds is rejected as a typo.
const DIFFERENCE_MAX: f64 = 10.0;

/// Azure's published round-trip times for April 2024, in milliseconds, by ARM location name. The
/// matrix is symmetric, so only the lower triangle is listed. -1 means unknown.
#[rustfmt::skip] // a table
const BUILT_IN: &[(&str, &[f64])] = &[
    ("centralus",     &[]),
    ("eastus",        &[31.0]),
    ("eastus2",       &[33.0, 9.0]),
    ("westus2",       &[39.0, 67.0, 66.0]),
    ("northeurope",   &[94.0, 69.0, 74.0, 133.0]),
    ("westeurope",    &[107.0, 84.0, 88.0, 145.0, 20.0]),
    ("uksouth",       &[98.0, 78.0, 82.0, 139.0, 13.0, 11.0]),
    ("japaneast",     &[137.0, 158.0, 155.0, 100.0, 233.0, 226.0, 226.0]),
    ("southeastasia", &[200.0, 225.0, 225.0, -1.0, 166.0, 159.0, 157.0, 72.0]),
    ("australiaeast", &[177.0, 203.0, 202.0, 161.0, 252.0, 259.0, 258.0, 103.0, 90.0]),
    ("brazilsouth",   &[149.0, 118.0, 117.0, 184.0, 171.0, 186.0, 180.0, 281.0, 342.0, 311.0]),
];

/// `milliseconds[i][j]` is the round-trip time between `names[i]` and `names[j]`, or `null` if it
/// is unknown or given in the opposite cell. If both cells are set, their mean is used. The
/// diagonal holds the intra-region time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Matrix {
    names: Vec<String>,
    milliseconds: Vec<Vec<Option<f64>>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("not valid JSON, or not a matrix: {0}")]
    Json(#[from] serde_json::Error),
    #[error("{rows} rows for {names} names: expected a row and a column for each")]
    Shape { names: usize, rows: usize },
    #[error("{0:?} is listed twice")]
    Duplicate(String),
    #[error("{0:?} is not a valid region name: {rule}", rule = orrery_region_policy::NAME_RULE)]
    Name(String),
    #[error("{from} to {to}: {value} is not a valid round trip: expected 0 to 60000 milliseconds")]
    Value { from: String, to: String, value: f64 },
    #[error("{from} to {to}: {forward} ms, but {reverse} ms in the opposite direction")]
    Asymmetric { from: String, to: String, forward: f64, reverse: f64 },
}

/// Normalizes a location name: `East US` becomes `eastus`.
pub(crate) fn location_name(text: &str) -> String {
    text.split_whitespace().collect::<String>().to_lowercase()
}

impl Matrix {
    /// Returns Azure's matrix.
    pub(crate) fn built_in() -> Matrix {
        let names = BUILT_IN.iter().map(|(name, _)| (*name).to_owned()).collect();
        let size = BUILT_IN.len();
        let row = |(_, values): &(&str, &[f64])| {
            let cell = |column: usize| values.get(column).copied().filter(|value| *value >= 0.0);
            (0..size).map(cell).collect()
        };
        Matrix { names, milliseconds: BUILT_IN.iter().map(row).collect() }
    }

    pub(crate) fn parse(text: &str) -> Result<Matrix, Error> {
        let mut matrix: Matrix = serde_json::from_str(text)?;
        matrix.names = matrix.names.iter().map(|name| location_name(name)).collect();
        matrix.check()?;
        Ok(matrix)
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let size = self.names.len();
        let is_square = self.milliseconds.iter().all(|row| row.len() == size);
        if self.milliseconds.len() != size || !is_square {
            return Err(Error::Shape { names: size, rows: self.milliseconds.len() });
        }
        for (i, name) in self.names.iter().enumerate() {
            if !orrery_region_policy::is_valid_name(name) {
                return Err(Error::Name(name.clone()));
            }
            if self.names[..i].contains(name) {
                return Err(Error::Duplicate(name.clone()));
            }
            for (j, to) in self.names.iter().enumerate() {
                let (from, to) = (name.clone(), to.clone());
                let Some(forward) = self.milliseconds[i][j] else { continue };
                if !(0.0..=ROUND_TRIP_MAX).contains(&forward) {
                    return Err(Error::Value { from, to, value: forward });
                }
                match self.milliseconds[j][i] {
                    Some(reverse) if forward > 2.0 * reverse + DIFFERENCE_MAX => {
                        return Err(Error::Asymmetric { from, to, forward, reverse });
                    }
                    Some(_) | None => {}
                }
            }
        }
        Ok(())
    }

    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the round-trip time, or `None` if a region or the pair is unknown.
    pub(crate) fn round_trip(&self, from: &str, to: &str) -> Option<Duration> {
        let index = |name: &str| self.names.iter().position(|n| n == name);
        let (from, to) = (index(from)?, index(to)?);
        let milliseconds = match (self.milliseconds[from][to], self.milliseconds[to][from]) {
            (Some(forward), Some(reverse)) => (forward + reverse) / 2.0,
            (Some(ms), None) | (None, Some(ms)) => ms,
            (None, None) if from == to => INTRA_REGION_MS,
            (None, None) => return None,
        };
        Some(Duration::from_secs_f64(milliseconds / 1000.0))
    }

    /// Returns the submatrix for `regions`.
    pub(crate) fn subset(&self, regions: &[String]) -> Matrix {
        let cell = |from: &String, to: &String| {
            self.round_trip(from, to).map(|rtt| rtt.as_secs_f64() * 1000.0)
        };
        let row = |from: &String| regions.iter().map(|to| cell(from, to)).collect();
        Matrix { names: regions.to_vec(), milliseconds: regions.iter().map(row).collect() }
    }

    /// Returns a pair of regions for which the two matrices have different round-trip times.
    pub(crate) fn conflict(&self, other: &Matrix) -> Option<(&str, &str)> {
        let pairs = self.names.iter().flat_map(|from| self.names.iter().map(move |to| (from, to)));
        let differ = |(from, to): &(&String, &String)| {
            let both = self.round_trip(from, to).zip(other.round_trip(from, to));
            both.is_some_and(|(a, b)| a != b)
        };
        pairs.into_iter().find(differ).map(|(from, to)| (from.as_str(), to.as_str()))
    }

    /// Returns a matrix with the regions of both. Pairs that neither defines fall back to Azure's
    /// value, then to the longest known time.
    pub(crate) fn merge(&self, other: &Matrix) -> Matrix {
        let new = other.names.iter().filter(|name| !self.names.contains(name));
        let names: Vec<String> = self.names.iter().chain(new).cloned().collect();
        let published = Matrix::built_in();
        let lookup = |from: &String, to: &String| {
            let mut sources = [self, other, &published].into_iter();
            sources.find_map(|source| source.round_trip(from, to))
        };
        let all = names.iter().flat_map(|from| names.iter().map(move |to| (from, to)));
        let longest = all.filter_map(|(from, to)| lookup(from, to)).max().unwrap_or_default();
        let cell = |from: &String, to: &String| {
            Some(lookup(from, to).unwrap_or(longest).as_secs_f64() * 1000.0)
        };
        let row = |from: &String| names.iter().map(|to| cell(from, to)).collect();
        Matrix { milliseconds: names.iter().map(row).collect(), names }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_matrix_matches_azure() {
        #[track_caller]
        fn check(from: &str, to: &str, expected: Option<u64>) {
            let matrix = Matrix::built_in();
            let expected = expected.map(Duration::from_millis);
            assert_eq!(matrix.round_trip(from, to), expected, "{from} {to}");
            assert_eq!(matrix.round_trip(to, from), expected, "{to} {from}");
        }
        check("eastus", "westeurope", Some(84));
        check("eastus", "japaneast", Some(158));
        check("westeurope", "japaneast", Some(226));
        check("brazilsouth", "southeastasia", Some(342));
        check("eastus2", "centralus", Some(33));
        check("eastus", "eastus", Some(1));
        check("westus2", "southeastasia", None);
        check("eastus", "atlantis", None);
        Matrix::built_in().check().unwrap();
    }

    #[test]
    fn parses_and_validates_custom_matrix() {
        let matrix = r#"{"names":["a","b"],"milliseconds":[[0.5,12.5],[null,null]]}"#;
        let matrix = Matrix::parse(matrix).unwrap();
        assert_eq!(matrix.round_trip("b", "a"), Some(Duration::from_micros(12_500)));
        assert_eq!(matrix.round_trip("a", "a"), Some(Duration::from_micros(500)));
        let subset = matrix.subset(&["a".to_owned(), "b".to_owned()]);
        assert_eq!(subset.round_trip("b", "b"), Some(Duration::from_millis(1)));
        #[track_caller]
        fn rejects(text: &str, expected: &str) {
            let error = Matrix::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        rejects("{", "not valid JSON");
        rejects(r#"{"names":["a"],"milliseconds":[]}"#, "0 rows for 1 names");
        rejects(r#"{"names":["a","a"],"milliseconds":[[1,1],[1,1]]}"#, "\"a\" is listed twice");
        rejects(r#"{"names":["east/us"],"milliseconds":[[1]]}"#, "not a valid region name");
        rejects(
            r#"{"names":["East US","eastus"],"milliseconds":[[1,1],[1,1]]}"#,
            "is listed twice",
        );
        rejects(
            r#"{"names":["a","b"],"milliseconds":[[1,-3],[1,1]]}"#,
            "a to b: -3 is not a valid round trip",
        );
        rejects(
            r#"{"names":["a","b"],"milliseconds":[[1,85],[850,1]]}"#,
            "b to a: 850 ms, but 85 ms",
        );
    }

    #[test]
    fn averages_both_directions() {
        let text = "{\"names\": [\"East US\", \"West Europe\", \"Japan East\"],
            \"milliseconds\": [[null, 85, 0.5], [88, null, 226], [2, 232.5, null]]}";
        let matrix = Matrix::parse(text).unwrap();
        assert_eq!(matrix.names(), ["eastus", "westeurope", "japaneast"]);
        let check = |from: &str, to: &str, microseconds| {
            let expected = Some(Duration::from_micros(microseconds));
            assert_eq!(matrix.round_trip(from, to), expected, "{from} {to}");
            assert_eq!(matrix.round_trip(to, from), expected, "{to} {from}");
        };
        check("eastus", "westeurope", 86_500);
        check("eastus", "japaneast", 1_250);
        check("westeurope", "japaneast", 229_250);
        check("eastus", "eastus", 1_000);
        assert_eq!(matrix.conflict(&matrix.subset(matrix.names())), None);
    }

    #[test]
    fn normalizes_location_names() {
        assert_eq!(location_name("East US 2"), "eastus2");
        assert_eq!(location_name("westeurope"), "westeurope");
    }

    #[test]
    fn merges_and_detects_conflicts() {
        let parse = |text: &str| Matrix::parse(text).unwrap();
        let first = parse(r#"{"names":["a","b"],"milliseconds":[[1,12],[12,1]]}"#);
        let second = parse(r#"{"names":["b","eastus"],"milliseconds":[[1,40],[40,1]]}"#);
        assert_eq!(first.conflict(&second), None);
        let merged = first.merge(&second);
        merged.check().unwrap();
        for (from, to, expected) in [("a", "b", 12), ("b", "eastus", 40), ("a", "eastus", 40)] {
            let expected = Some(Duration::from_millis(expected));
            assert_eq!(merged.round_trip(from, to), expected, "{from} {to}");
        }
        let wrong = parse(r#"{"names":["b","a"],"milliseconds":[[1,13],[13,1]]}"#);
        assert_eq!(first.conflict(&wrong), Some(("a", "b")));
        let westus = Matrix::built_in().subset(&["westus2".to_owned()]);
        let merged = westus.merge(&Matrix::built_in().subset(&["eastus".to_owned()]));
        assert_eq!(merged.round_trip("eastus", "westus2"), Some(Duration::from_millis(67)));
    }
}
