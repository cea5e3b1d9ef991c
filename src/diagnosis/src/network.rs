//! Findings about members that cannot be reached, and about the links between the others.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Code, EndpointFailure, Finding,
    Severity::{Note, Warning},
    certificates::REPLACE_CERTIFICATE,
    cluster::{Cluster, ClusterMember},
};
use orrery_proto::{
    diagnosis::{FailureCause as Cause, PeerLink},
    etcdserverpb::Member,
};

/// A link is slow if its round-trip time exceeds the usual one by this much, and by half.
const SLOW_US: u64 = 100_000;

/// Clock difference from which etcd warns.
const CLOCK_OFFSET_MAX_MS: u64 = 1000;

const UNLISTED: &str = "No member advertises this address, so check `--endpoints`.";

/// What is known about an endpoint that has failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Endpoint {
    Failing,
    /// It is silent, and not in the membership list.
    Unlisted,
    /// It is silent, but its member responds to others.
    Elsewhere,
}

/// Directed links, as pairs of member IDs.
type Links = BTreeSet<(u64, u64)>;

/// Guesses an unspecified cause from the message. The HTTP/2 library keeps only the message of an
/// I/O error.
fn or_from_message(cause: Cause, error: &str) -> Cause {
    if cause != Cause::Unspecified {
        return cause;
    }
    let has = |words: &[&str]| words.iter().any(|word| error.to_lowercase().contains(word));
    match () {
        () if has(&["certificate"]) && has(&["expired"]) => Cause::Expired,
        () if has(&["tls", "certificate", "x509"]) => Cause::Tls,
        () if has(&["lookup", "dns error", "no such host"]) => Cause::Name,
        () if has(&["connection refused"]) => Cause::Refused,
        () => Cause::NoResponse,
    }
}

/// Returns whether no process has responded, so that none may be running.
fn is_silent(cause: Cause) -> bool {
    matches!(cause, Cause::Name | Cause::Refused | Cause::NoResponse)
}

/// Returns the finding's code, what happened, and what to do.
pub(super) fn explain(cause: Cause) -> (Code, &'static str, &'static str) {
    match cause {
        Cause::Waiting => (Code::MemberWaiting, "waits", ""),
        Cause::Expired => {
            (Code::CertificateExpired, "a certificate has expired", REPLACE_CERTIFICATE)
        }
        Cause::Tls => (
            Code::TlsFailed,
            "TLS fails",
            "Check the URL's scheme, the CAs, and the certificate's names.",
        ),
        Cause::Denied => (
            Code::AccessDenied,
            "access is denied",
            "Authenticate with `--user root` or root's certificate.",
        ),
        Cause::Name => (
            Code::NameUnresolved,
            "its name does not resolve",
            "Start the pod or container, or correct the DNS record.",
        ),
        Cause::Refused => {
            (Code::MemberDown, "not running (connection refused)", "Start the process.")
        }
        Cause::OlderRelease => (
            Code::ReleasesDiffer,
            "refused, because its release is too old",
            "Return the upgraded members to 0.3.0 (CHANGELOG.md#return-to-030), then upgrade the \
             older ones to it.",
        ),
        Cause::NoResponse | Cause::Unspecified => (
            Code::MemberUnresponsive,
            "no response (paused, overloaded or cut off)",
            "Check its process, host and network.",
        ),
    }
}

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = unreachable(cluster);
    findings.extend(broken_links(cluster));
    findings.extend(slow_links(cluster));
    findings.extend(clocks(cluster));
    findings.extend(former_members(cluster));
    findings.extend(endpoints(cluster));
    findings
}

pub(super) fn cause(failure: &EndpointFailure) -> Cause {
    or_from_message(failure.cause, &failure.error)
}

fn link_error(link: &PeerLink) -> (Cause, &str) {
    (or_from_message(link.cause(), &link.error), &link.error)
}

fn advertises(member: &Member, failure: &EndpointFailure) -> bool {
    let address = |url: &str| url.rsplit("://").next().unwrap_or(url).to_owned();
    member.client_ur_ls.iter().any(|url| address(url) == address(&failure.endpoint))
}

/// Returns the member behind a failed endpoint, if it is known.
fn owner<'a>(cluster: &'a Cluster<'_>, failure: &EndpointFailure) -> Option<&'a ClusterMember<'a>> {
    cluster
        .members
        .iter()
        .find(|it| Some(it.id) == failure.member || advertises(&it.member, failure))
}

/// Returns the removed member behind a silent endpoint that no member has taken over.
fn former_owner<'a>(cluster: &Cluster<'a>, failure: &EndpointFailure) -> Option<&'a Member> {
    let former = cluster.reference?.removed_members.iter().find(|it| advertises(it, failure))?;
    (is_silent(cause(failure)) && owner(cluster, failure).is_none()).then_some(former)
}

/// Returns the most informative cause and error among the attempts to reach `member`.
pub(super) fn failure<'a>(
    cluster: &'a Cluster<'_>,
    member: &ClusterMember<'_>,
) -> (Cause, &'a str) {
    let is_own = |f: &&EndpointFailure| owner(cluster, f).is_some_and(|m| m.id == member.id);
    let direct = cluster.observation.failures.iter().filter(is_own).map(|f| (cause(f), &*f.error));
    let links = cluster.members.iter().filter_map(|other| other.link(member.id));
    direct.chain(links.map(link_error)).min().unwrap_or((Cause::NoResponse, ""))
}

fn is_unreachable(cluster: &Cluster<'_>, member: &ClusterMember<'_>) -> bool {
    cluster.is_alive(member) != Some(true)
}

fn describe(subject: &str, cause: Cause, error: &str) -> String {
    match (cause, explain(cause).1) {
        (Cause::Waiting, _) => format!("{subject}: {error}."),
        (Cause::Tls, what) => format!("{subject}: {what}: {error}."),
        (_, what) => format!("{subject}: {what}."),
    }
}

/// Reports members that respond to nobody, grouped by region and cause.
fn unreachable(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut groups: BTreeMap<_, (Vec<&ClusterMember<'_>>, &str)> = BTreeMap::new();
    for member in cluster.members.iter().filter(|member| is_unreachable(cluster, member)) {
        let (cause, error) = failure(cluster, member);
        let key = (&member.labels.region, cause, member.member.name.is_empty());
        groups.entry(key).or_insert((Vec::new(), error)).0.push(member);
    }
    let findings = groups.into_iter().map(|((_, cause, is_new), (group, error))| {
        let (code, _, fix) = explain(cause);
        let mut fix = fix.to_owned();
        // The others have a quorum without it, so they need not return.
        if cause == Cause::OlderRelease && cluster.leader != 0 {
            fix = "Upgrade to 0.3.0 first.".to_owned();
        }
        if is_silent(cause) && cluster.leader != 0 {
            fix += &removal(cluster, &group);
        }
        // A member that has never started may be a former one that was added again.
        if let Some(advice) = cluster.earlier_data_advice().filter(|_| is_new && is_silent(cause)) {
            fix = format!("{advice} {fix}");
        }
        Finding::new(Warning, code, describe(&cluster.describe(&group), cause, error), &fix)
    });
    findings.collect()
}

/// Returns the advice for members that will not return.
fn removal(cluster: &Cluster<'_>, gone: &[&ClusterMember<'_>]) -> String {
    let kept = cluster.members.iter().filter(|member| gone.iter().all(|g| g.id != member.id));
    let kept = Vec::from_iter(kept);
    // The absent members may have the only intact data.
    if kept.iter().any(|member| cluster.is_corrupt(member)) {
        return String::new();
    }
    let shrink = match cluster.set_members_command(&kept) {
        Some(command) => {
            format!("`{command}`. Others can then join only after `orrery members clear`.")
        }
        None => {
            let commands =
                gone.iter().map(|member| format!("etcdctl member remove {:x}", member.id));
            format!("`{}`", Vec::from_iter(commands).join("; "))
        }
    };
    match cluster.members_rejoin() {
        true => format!(
            " If its disk or host is lost, start it with the same settings on a new one, and it \
             replaces itself. If it is gone for good and needs no replacement: {shrink}"
        ),
        false => format!(" If it is gone for good: {shrink}"),
    }
}

/// Reports the endpoints of removed members. Starting those is at best useless.
fn former_members(cluster: &Cluster<'_>) -> Option<Finding> {
    let former = cluster.observation.failures.iter().filter_map(|failure| {
        Some(format!("{} ({})", former_owner(cluster, failure)?.name, failure.endpoint))
    });
    let former = Some(Vec::from_iter(former)).filter(|former| !former.is_empty())?;
    let message = format!("{}: no longer a member, and not responding.", former.join(", "));
    Some(Finding::new(Warning, Code::FormerMember, message, &cluster.former_member_advice()))
}

/// Reports failed endpoints that no finding about a member covers.
fn endpoints(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for failure in &cluster.observation.failures {
        let (owner, cause) = (owner(cluster, failure), cause(failure));
        if owner.is_some_and(|member| is_unreachable(cluster, member))
            || former_owner(cluster, failure).is_some()
        {
            continue;
        }
        let kind = match owner {
            // An advertised URL may be meant for another network than the observer's.
            _ if failure.member.is_some() && is_silent(cause) => Endpoint::Elsewhere,
            None if is_silent(cause) && !cluster.members.is_empty() => Endpoint::Unlisted,
            Some(_) | None => Endpoint::Failing,
        };
        let detail =
            if [Cause::Waiting, Cause::Tls].contains(&cause) { &*failure.error } else { "" };
        groups.entry((kind, cause, detail)).or_default().push(&failure.endpoint);
    }
    let findings = groups.into_iter().map(|((kind, cause, error), urls)| {
        let ((code, _, fix), urls) = (explain(cause), urls.join(", "));
        let fix = match (kind, cluster.earlier_data_advice()) {
            (Endpoint::Elsewhere, _) => {
                let message = format!("Not reachable from here, although the members run: {urls}.");
                return Finding::new(Note, Code::EndpointUnreachable, message, "");
            }
            (Endpoint::Failing, _) => fix.to_owned(),
            (Endpoint::Unlisted, None) => format!("{fix} {UNLISTED}"),
            (Endpoint::Unlisted, Some(advice)) => format!("{UNLISTED} {advice}"),
        };
        Finding::new(Warning, code, describe(&urls, cause, error), &fix)
    });
    findings.collect()
}

/// Returns the links between running members for which `matches` holds.
fn links(cluster: &Cluster<'_>, matches: impl Fn(&PeerLink) -> bool) -> Links {
    let is_alive = |id| cluster.get(id).is_some_and(|member| !is_unreachable(cluster, member));
    let all =
        cluster.reporting().flat_map(|(m, report)| report.links.iter().map(|link| (m.id, link)));
    all.filter(|(_, link)| is_alive(link.member) && matches(link))
        .map(|(id, l)| (id, l.member))
        .collect()
}

/// Removes the links of each region, zone or member whose probed links to the rest are all in
/// `links`, and returns these groups.
fn take_groups<'a>(cluster: &'a Cluster<'_>, links: &mut Links) -> Vec<Vec<&'a ClusterMember<'a>>> {
    let all = self::links(cluster, |_| true);
    let mut groups: BTreeMap<(&str, &str, u64), Vec<&ClusterMember<'_>>> = BTreeMap::new();
    for member in cluster.members.iter().filter(|member| !is_unreachable(cluster, member)) {
        let (region, zone) = (&*member.labels.region, &*member.labels.zone);
        for key in BTreeSet::from([(region, "", 0), (region, zone, 0), (region, zone, member.id)]) {
            groups.entry(key).or_default().push(member);
        }
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    // Of two sides, the one without the leader is named.
    groups.sort_by_key(|group| {
        (group.iter().any(|m| m.id == cluster.leader), usize::MAX - group.len())
    });
    groups.retain(|group| {
        let is_inside = |id| group.iter().any(|member| member.id == id);
        let crossing: Links =
            all.iter().copied().filter(|(a, b)| is_inside(*a) != is_inside(*b)).collect();
        let is_affected =
            !crossing.is_disjoint(links) && crossing.iter().all(|link| links.contains(link));
        links.retain(|link| !is_affected || !crossing.contains(link));
        is_affected
    });
    groups
}

/// Names each end of the links by its region, or by its name within one region.
fn ends(cluster: &Cluster<'_>, (a, b): (u64, u64)) -> (String, String) {
    match [a, b].map(|id| cluster.get(id).map_or("", |member| &member.labels.region)) {
        [from, to] if from != to && !from.is_empty() && !to.is_empty() => {
            (format!("region {from}"), format!("region {to}"))
        }
        _ => (cluster.name(a), cluster.name(b)),
    }
}

fn broken_links(cluster: &Cluster<'_>) -> Vec<Finding> {
    let fix = "Check the network, the firewall rules for the peer port, and --listen-peer-urls.";
    let (working, mut broken) =
        (links(cluster, |l| l.error.is_empty()), links(cluster, |l| !l.error.is_empty()));
    let link = |(from, to): &(u64, u64)| cluster.get(*from)?.link(*to);
    let is_specific = |cause| cause <= Cause::Tls || cause == Cause::OlderRelease;
    let errors = broken.iter().filter_map(link).map(link_error);
    let specific = errors.filter(|(cause, _)| is_specific(*cause)).min();
    let (detail, fix) =
        specific.map_or((String::new(), fix), |(c, error)| (format!(": {error}"), explain(c).2));
    let mut findings = Vec::new();
    for group in take_groups(cluster, &mut broken) {
        let message =
            format!("{}: cut off from the other members{detail}.", cluster.describe(&group));
        findings.push(Finding::new(Warning, Code::Partition, message, fix));
    }
    let describe = |link @ (a, b): (u64, u64)| match ends(cluster, link) {
        (from, to) if working.contains(&(b, a)) => (
            Code::LinkOneWay,
            format!("{from} cannot connect to {to}, but the other way works{detail}."),
        ),
        (a, b) => {
            let (a, b) = if a < b { (a, b) } else { (b, a) };
            (Code::LinkDown, format!("The link between {a} and {b} is cut{detail}."))
        }
    };
    let messages: BTreeSet<_> = broken.into_iter().map(describe).collect();
    findings
        .extend(messages.into_iter().map(|(code, text)| Finding::new(Warning, code, text, fix)));
    findings
}

fn slow_links(cluster: &Cluster<'_>) -> Vec<Finding> {
    let added = |link: &PeerLink| link.round_trip_us.saturating_sub(link.usual_round_trip_us);
    let is_slow = |link: &PeerLink| {
        link.usual_round_trip_us > 0 && added(link) > SLOW_US.max(link.usual_round_trip_us / 2)
    };
    let mut slow = links(cluster, is_slow);
    let least = slow.iter().filter_map(|(a, b)| cluster.get(*a)?.link(*b)).map(added).min();
    let extra = format!("{} ms more than usual", least.unwrap_or(0) / 1000);
    let groups = take_groups(cluster, &mut slow).into_iter();
    let groups =
        groups.map(|g| format!("{}: slow, round trips take {extra}.", cluster.describe(&g)));
    let pairs = slow.iter().map(|(a, b)| ends(cluster, (*a.min(b), *a.max(b))));
    let pairs = pairs.map(|(a, b)| if a < b { (a, b) } else { (b, a) });
    let pairs = pairs
        .map(|(a, b)| format!("The link between {a} and {b} is slow: round trips take {extra}."));
    let fix = "Check the network and the hosts' load. To move the leader: `etcdctl move-leader ID`";
    let messages: BTreeSet<String> = groups.chain(pairs).collect();
    messages
        .into_iter()
        .map(|message| Finding::new(Warning, Code::LinkSlow, message, fix))
        .collect()
}

/// Reports clocks that differ from that of the reference member.
fn clocks(cluster: &Cluster<'_>) -> impl Iterator<Item = Finding> {
    let links = cluster.reference.into_iter().flat_map(|r| r.links.iter().map(|link| (r.id, link)));
    let is_off = |(_, link): &(u64, &PeerLink)| {
        link.clock_offset_ms.unsigned_abs() > CLOCK_OFFSET_MAX_MS + link.round_trip_us / 1000
    };
    links.filter(is_off).map(|(id, link)| {
        let (own, other) = (cluster.name(id), cluster.name(link.member));
        let difference = super::format_age(link.clock_offset_ms.unsigned_abs() / 1000);
        let message = format!("The clocks of {own} and {other} differ by {difference}.");
        Finding::new(
            Warning,
            Code::ClocksDiffer,
            message,
            "Synchronize them: `timedatectl set-ntp true`",
        )
    })
}
