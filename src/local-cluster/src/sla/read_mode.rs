//! Finds out which read mode a run measures.

use futures::future::select_ok;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{member::Member, probe::TIMEOUT};
use orrery_proto::care::{CareStatusRequest, MemberCare, care_client::CareClient};

/// The read mode, as sampled before and after a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReadModes {
    /// In the order in which they were seen. Empty for etcd, and if the user is not root.
    pub(crate) names: Vec<String>,
    /// The members that used the read index instead.
    pub(crate) falling_back: Vec<String>,
}

impl ReadModes {
    /// Adds what the first member to respond reports.
    pub(super) async fn sample(&mut self, members: &[Member]) {
        let status = |it| async { CareClient::new(it).status(CareStatusRequest::default()).await };
        let calls = members.iter().map(|member| Box::pin(member.call(status)));
        if !members.is_empty()
            && let Ok(Ok((response, _))) = timeout(TIMEOUT, select_ok(calls)).await
        {
            self.add(&response.members);
        }
    }

    fn add(&mut self, members: &[MemberCare]) {
        let insert = |list: &mut Vec<String>, name: &str| {
            if !list.iter().any(|listed| listed == name) {
                list.push(name.to_owned());
            }
        };
        for MemberCare { name, reads, .. } in members {
            let Some(reads) = reads else { continue };
            insert(&mut self.names, reads.mode().name());
            if !reads.fallback.is_empty() {
                insert(&mut self.falling_back, name);
            }
        }
    }

    /// Returns a phrase such as `commit-wait, except at m3`.
    pub(crate) fn describe(&self) -> String {
        match (self.names.join(" and "), self.falling_back.join(", ")) {
            (names, _) if names.is_empty() => "unknown".to_owned(),
            (names, members) if members.is_empty() => names,
            (names, members) => format!("{names}, except at {members}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::read_mode::{ReadMode, ReadModeStatus};

    #[test]
    fn names_changes_and_fallbacks() {
        let member = |name: &str, mode: ReadMode, fallback: &str| {
            let (mode, fallback) = (mode.into(), fallback.to_owned());
            let reads = Some(ReadModeStatus { mode, fallback, ..ReadModeStatus::default() });
            MemberCare { name: name.to_owned(), reads, ..MemberCare::default() }
        };
        let mut modes = ReadModes::default();
        modes.add(&[MemberCare::default()]);
        assert_eq!(modes.describe(), "unknown");
        modes.add(&[member("a", ReadMode::ReadIndex, ""), member("b", ReadMode::ReadIndex, "")]);
        assert_eq!(modes.describe(), "read-index");
        modes.add(&[member("a", ReadMode::CommitWait, ""), member("b", ReadMode::CommitWait, "x")]);
        assert_eq!(modes.describe(), "read-index and commit-wait, except at b");
    }
}
