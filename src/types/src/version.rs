//! The etcd cluster version.

use std::fmt;

/// An etcd major and minor version. The patch number is not part of the cluster version.
///
/// Displayed as in etcd, with patch number 0: `3.7.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
}

impl Version {
    /// The initial cluster version, used until the versions of all members are known.
    pub const OLDEST: Version = Version { major: 3, minor: 0 };

    /// Parses `major.minor`, or a semantic version such as `3.7.1-rc.0+build`, of which only major
    /// and minor are kept.
    pub fn parse(text: &str) -> Option<Version> {
        Version::parse_semver(text).or_else(|| Version::parse_semver(&format!("{text}.0")))
    }

    fn parse_semver(text: &str) -> Option<Version> {
        let (text, metadata) = text.split_once('+').unwrap_or((text, ""));
        let (text, prerelease) = text.split_once('-').unwrap_or((text, ""));
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
        if !metadata.bytes().chain(prerelease.bytes()).all(is_valid) {
            return None;
        }
        let mut numbers = text.split('.').map(parse_number);
        let (major, minor, _patch) = (numbers.next()??, numbers.next()??, numbers.next()??);
        numbers.next().is_none().then_some(Version { major, minor })
    }

    /// Returns the version that this one can be downgraded to.
    pub fn previous(self) -> Option<Version> {
        Some(Version { minor: self.minor.checked_sub(1)?, ..self })
    }

    /// Formats as `3.7`, the form used in responses and log lines.
    pub fn short(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

/// Parses digits only, rejecting forms such as `+3` and ` 3`.
fn parse_number(text: &str) -> Option<u32> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Option<&str>) {
        assert_eq!(Version::parse(text).map(Version::short).as_deref(), expected, "{text:?}");
    }

    #[test]
    fn parses_like_etcd_downgrade_target() {
        check("3.6", Some("3.6"));
        check("3.6.9", Some("3.6"));
        check("3.6.9-rc.1+b-2", Some("3.6"));
        check("0.0", Some("0.0"));
        for text in ["", "abc", "3", "v3.6", "3.5.1.2", "3.", "3.x", "3.-1", "+3.6", "3.6.0-r_c"] {
            check(text, None);
        }
        check("3.99999999999", None);
    }

    #[test]
    fn orders_and_displays_like_etcd() {
        let (older, newer) = (Version::OLDEST, Version { major: 3, minor: 10 });
        assert!(older < newer && newer > Version { major: 3, minor: 9 });
        assert_eq!(newer.to_string(), "3.10.0");
        assert_eq!(newer.previous(), Some(Version { major: 3, minor: 9 }));
        assert_eq!(older.previous(), None);
    }
}
