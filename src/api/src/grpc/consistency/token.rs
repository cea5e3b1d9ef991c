//! Session tokens, in which a client carries the latest revision that it has seen.

use std::fmt;

use super::ConsistencyError;
use orrery_types::{ClusterId, Revision};

/// Either `cluster:epoch:revision`, with a hexadecimal cluster id, or a bare revision as found in
/// any etcd response header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Token {
    /// `None` for a bare revision, which has no epoch either.
    pub(super) cluster: Option<ClusterId>,
    pub(super) epoch: u64,
    /// `None` for a new session.
    pub(super) revision: Option<Revision>,
}

impl Token {
    /// Returns `None` for an invalid token.
    pub(super) fn parse(text: &str) -> Option<Token> {
        let revision = |text: &str| {
            let digits = text.bytes().all(|byte| byte.is_ascii_digit());
            let number = text.parse::<i64>().ok().filter(|_| digits)?;
            Some(Revision::from_wire(number))
        };
        let Some((cluster, rest)) = text.split_once(':') else {
            return Some(Token { cluster: None, epoch: 0, revision: revision(text)? });
        };
        let (epoch, rev) = rest.split_once(':')?;
        let is_hex = !cluster.is_empty() && cluster.bytes().all(|byte| byte.is_ascii_hexdigit());
        let cluster = u64::from_str_radix(cluster, 16).ok().filter(|_| is_hex)?;
        let is_number = epoch.bytes().all(|byte| byte.is_ascii_digit());
        let epoch = epoch.parse::<u64>().ok().filter(|_| is_number)?;
        Some(Token { cluster: Some(ClusterId(cluster)), epoch, revision: revision(rev)? })
    }

    /// Rejects a token of another history, whose revisions are not comparable. `is_former`
    /// recognizes the cluster's ids from earlier epochs.
    pub(super) fn check(
        self,
        cluster: ClusterId,
        epoch: u64,
        is_former: impl Fn(ClusterId) -> bool,
    ) -> Result<(), ConsistencyError> {
        match self.cluster {
            None => Ok(()),
            Some(other) if is_former(other) => Err(ConsistencyError::OtherEpoch),
            Some(other) if other != cluster => Err(ConsistencyError::OtherCluster),
            Some(_) if self.epoch != epoch => Err(ConsistencyError::OtherEpoch),
            Some(_) => Ok(()),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cluster) = self.cluster {
            write!(f, "{cluster}:{}:", self.epoch)?;
        }
        write!(f, "{}", self.revision.map_or(0, Revision::get))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, cluster: Option<u64>, epoch: u64, revision: i64) {
        let revision = Revision::from_wire(revision);
        let token = Token { cluster: cluster.map(ClusterId), epoch, revision };
        assert_eq!(Token::parse(text), Some(token));
        assert_eq!(token.to_string(), text);
    }

    #[test]
    fn round_trips() {
        check("0", None, 0, 0);
        check("17", None, 0, 17);
        check("9223372036854775807", None, 0, i64::MAX);
        check("cdf818194e3a8c32:0:12", Some(0xcdf8_1819_4e3a_8c32), 0, 12);
        check("1:18446744073709551615:0", Some(1), u64::MAX, 0);
    }

    #[test]
    fn rejects_malformed_tokens() {
        for text in [
            "",
            "-1",
            "+1",
            " 1",
            "1.5",
            "9223372036854775808",
            ":0:1",
            "1:0",
            "1::1",
            "1:0:",
            "1:0:1:1",
            "1:-1:1",
            "1:+1:1",
            "x:0:1",
            "+1:0:1",
            "11111111111111111:0:1",
            "0:-1#12",
        ] {
            assert_eq!(Token::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn rejects_token_of_other_history() {
        let is_former = |cluster: ClusterId| cluster.0 == 0xc;
        let check = |text: &str| Token::parse(text).unwrap().check(ClusterId(0xa), 3, is_former);
        assert_eq!(check("a:3:7"), Ok(()));
        assert_eq!(check("7"), Ok(()));
        assert_eq!(check("b:3:7"), Err(ConsistencyError::OtherCluster));
        assert_eq!(check("a:2:7"), Err(ConsistencyError::OtherEpoch));
        assert_eq!(check("c:2:7"), Err(ConsistencyError::OtherEpoch));
    }
}
