//! Evaluation of one round of polls.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use super::MemberList;
use orrery_net::PeerUrl;
use orrery_proto::etcdserverpb::Member;
use orrery_raft::transport::{DataSource, Offer, PeerState};
use orrery_tables::membership::{Role, ids};
use orrery_types::{ClusterId, Identity, MemberId};

/// The result of polling one listed member.
pub(super) struct Answer {
    pub(super) name: String,
    /// The URL that responded and the state there, or the error.
    pub(super) state: Result<(PeerUrl, PeerState), String>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    /// A running cluster lists this member. Has the initial members while it is bootstrapping.
    Start(Identity, Vec<Member>),
    /// Members of one cluster run at these URLs.
    Join(Vec<PeerUrl>),
    AllEmpty(Vec<Offer>),
    Wait(String),
}

/// The cluster that a set of offers defines.
#[derive(Clone, Debug, PartialEq)]
pub struct NewCluster {
    pub id: ClusterId,
    /// The initial voters. Read members join afterwards.
    pub members: Vec<Member>,
    /// Whether the cluster starts from a backup.
    pub is_restored: bool,
    /// Digest of the offers.
    pub(super) view: String,
}

/// Formats a list as `--members` does.
pub(super) fn format_list(list: &MemberList) -> String {
    let pairs =
        list.iter().flat_map(|(name, urls)| urls.iter().map(move |u| format!("{name}={u}")));
    pairs.collect::<Vec<_>>().join(",")
}

/// Decides what the member with the offer `own` does after a round.
pub(super) fn decide(own: &Offer, answers: &[Answer]) -> Decision {
    let mut urls = Vec::new();
    let mut clusters = BTreeSet::new();
    for (url, state) in answers.iter().filter_map(|answer| answer.state.as_ref().ok()) {
        let PeerState::Running { cluster, members, is_bootstrapping } = state else { continue };
        if members.iter().any(|member| member.id == own.id) {
            let identity = Identity { cluster: ClusterId(*cluster), member: MemberId(own.id) };
            let initial = if *is_bootstrapping { members.clone() } else { Vec::new() };
            return Decision::Start(identity, initial);
        }
        urls.push(url.clone());
        clusters.extend(Some(ClusterId(*cluster)).filter(|id| id.0 != 0));
    }
    if let [first, second, ..] = Vec::from_iter(clusters)[..] {
        return Decision::Wait(format!(
            "the listed members belong to different clusters: {first} and {second}"
        ));
    }
    if !urls.is_empty() {
        return Decision::Join(urls);
    }
    if answers.iter().all(|answer| answer.name != own.name) {
        return Decision::Wait(format!(
            "{} is not listed, and no listed member is running",
            own.name
        ));
    }
    let offers = answers.iter().filter(|answer| !counts_silence_as_empty(answer));
    let (offers, reasons): (Vec<_>, Vec<_>) =
        offers.map(|answer| offer(own, answer)).partition(Result::is_ok);
    let reasons: Vec<String> = reasons.into_iter().filter_map(Result::err).collect();
    if reasons.is_empty() {
        Decision::AllEmpty(offers.into_iter().flatten().collect())
    } else {
        Decision::Wait(format!(
            "cannot bootstrap until all listed members are empty: {}",
            reasons.join("; ")
        ))
    }
}

/// Failpoint hook; false in release builds.
fn counts_silence_as_empty(_answer: &Answer) -> bool {
    fail::fail_point!("silence-is-empty", |_| _answer.state.is_err());
    false
}

/// Returns a member's offer, or the reason why it has made none that matches `own`.
fn offer(own: &Offer, Answer { name, state }: &Answer) -> Result<Offer, String> {
    let (url, offer) = match state {
        Ok((url, PeerState::Empty { offer, .. })) => (url, offer),
        Ok(_) => return Err(format!("{name} still has the data of a cluster that removed it")),
        Err(error) => return Err(format!("{name} does not respond ({error})")),
    };
    if offer.name != *name {
        Err(format!("{url} is listed for {name}, but {} responds there", offer.name))
    } else if !offer.peer_urls.iter().any(|own| own.parse().as_ref() == Ok(url)) {
        Err(format!("{name} is listed at {url}, but advertises {}", offer.peer_urls.join(",")))
    } else if offer.members != own.members {
        Err(format!("{name} has a different list of members"))
    } else {
        Ok(offer.clone())
    }
}

/// Returns whether every member has published the view of `cluster`.
pub(super) fn is_agreed(cluster: &NewCluster, answers: &[Answer]) -> bool {
    fail::fail_point!("view-not-agreed", |_| true);
    answers.iter().all(|answer| match &answer.state {
        Ok((_, PeerState::Empty { view, .. })) => view.as_ref() == Some(&cluster.view),
        _ => counts_silence_as_empty(answer),
    })
}

impl NewCluster {
    /// Combines the offers of all listed members. Returns `None` until each has a data source.
    ///
    /// # Errors
    /// Returns the reason why these members must not bootstrap a cluster.
    pub(super) fn plan(offers: &[Offer]) -> Result<Option<NewCluster>, String> {
        let has_role = |offer: &Offer, role: Role| offer.role == i32::from(role);
        let first = offers.iter().find(|offer| has_role(offer, Role::Voter));
        let first = first.ok_or("cannot bootstrap: no listed member has --role=voter")?;
        let is_restored = matches!(first.source, DataSource::Backup(_));
        // The others receive a restored state from the voters, and need no access to the backup.
        let deciding = || offers.iter().filter(|o| !is_restored || has_role(o, Role::Voter));
        for Offer { name, source, .. } in deciding() {
            match source {
                DataSource::Unknown => return Ok(None),
                DataSource::Blocked(reason) => return Err(format!("{name} waits: {reason}")),
                DataSource::Empty | DataSource::Backup(_) => (),
            }
        }
        if let Some(other) = deciding().find(|offer| offer.source != first.source) {
            return Err(format!(
                "{} and {} would start from different data; give all members the same \
                 --backup-to and --restore",
                first.name, other.name
            ));
        }
        let voters = offers.iter().filter(|offer| !has_role(offer, Role::Read));
        let members = voters.map(|offer| Member {
            id: offer.id,
            name: offer.name.clone(),
            peer_ur_ls: offer.peer_urls.clone(),
            ..Member::default()
        });
        let members: Vec<Member> = members.collect();
        let id = ids::cluster_id(members.iter().map(|member| MemberId(member.id)));
        let digest = Sha256::digest(serde_json::to_vec(offers).expect("offers are serializable"));
        let view = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Some(NewCluster { id, members, is_restored, view }))
    }

    /// Returns whether the member starts this cluster itself, instead of waiting for it to run.
    pub(super) fn is_started_by(&self, offer: &Offer) -> bool {
        offer.role == i32::from(Role::Voter)
            || offer.role == i32::from(Role::Witness) && !self.is_restored
    }
}

#[cfg(test)]
mod tests;
