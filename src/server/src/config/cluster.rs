//! The initial cluster configuration, used by a member without data to bootstrap or join.

use std::collections::HashSet;

use super::{ClusterState, Discovery, Error, Url};
use orrery_net::{PeerUrl, urls_equivalent};
use orrery_proto::etcdserverpb::Member;
use orrery_tables::membership::{Role, ids};

/// The `--initial-cluster*` flags. Only relevant until the member has data.
#[derive(Clone, Debug, PartialEq)]
pub struct InitialCluster {
    pub state: ClusterState,
    pub token: String,
    /// Names with their peer URLs, both sorted; one name may have several URLs.
    pub members: Vec<(String, Vec<Url>)>,
}

impl InitialCluster {
    /// Returns the members, with the IDs that etcd would assign.
    pub fn with_ids(&self) -> Vec<Member> {
        let members = self.members.iter().map(|(name, urls)| {
            let peer_ur_ls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            let id = ids::member_id(&peer_ur_ls, &self.token, None);
            Member { id: id.0, name: name.clone(), peer_ur_ls, ..Default::default() }
        });
        members.collect()
    }

    /// Parses `name=url,name=url,...`.
    pub fn parse(text: &str, state: ClusterState, token: String) -> Result<Self, Error> {
        let mut members: Vec<(String, Vec<Url>)> = Vec::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, url) = part.split_once('=').unwrap_or((part, ""));
            let url = Url::parse_advertised(url).map_err(Error::BadCluster)?;
            match members.iter_mut().find(|(member, _)| member == name) {
                Some((_, urls)) => urls.push(url),
                None => members.push((name.to_owned(), vec![url])),
            }
        }
        members.sort();
        for (_, urls) in &mut members {
            urls.sort();
        }
        Ok(InitialCluster { state, token, members })
    }

    /// Runs etcd's bootstrap checks for a member with this name and these peer URLs. Not applicable
    /// to a member that has data.
    ///
    /// # Errors
    /// Fails if the name or a URL is missing from one of the flags, or if a URL is duplicated.
    pub fn check(&self, name: &str, advertise: &[Url]) -> Result<(), Error> {
        let Some((_, own)) = self.members.iter().find(|(member, _)| member == name) else {
            return Err(Error::NameNotInCluster { name: name.into(), cluster: self.to_string() });
        };
        if self.state == ClusterState::New {
            if let Some(missing) = missing(name, own, advertise) {
                let set = join(advertise);
                let diff = difference(advertise, own);
                return Err(Error::NotAdvertised { missing, set, diff });
            }
            if let Some(missing) = missing(name, advertise, own) {
                return Err(Error::NotInCluster { missing, set: self.to_string() });
            }
        }
        // Compare without DNS, because resolving every member's host name can be slow.
        let urls = self.members.iter().flat_map(|(_, urls)| urls);
        let mut addrs = urls.filter_map(|url| url.as_str().parse::<PeerUrl>().ok());
        let mut seen = HashSet::new();
        if !addrs.all(|addr| seen.insert(addr)) {
            return Err(Error::DuplicateUrl(self.to_string()));
        }
        Ok(())
    }

    /// Checks that a member with `role` can start without data.
    ///
    /// # Errors
    /// Fails for a read member of a new cluster, or for a lone witness: initial members vote, and
    /// at least one must store keys.
    pub fn check_role(&self, role: Role, discovery: &Discovery) -> Result<(), Error> {
        let is_alone = self.members.len() == 1 && *discovery == Discovery::None;
        match (role, self.state) {
            (Role::Read, ClusterState::New) => Err(Error::ReaderBootstrap),
            (Role::Witness, ClusterState::New) if is_alone => Err(Error::WitnessAlone),
            (Role::Read, ClusterState::Existing) | (Role::Voter | Role::Witness, _) => Ok(()),
        }
    }
}

impl std::fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pairs = self
            .members
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        f.write_str(&pairs.collect::<Vec<_>>().join(","))
    }
}

/// Returns the `urls` that are not in `list`, as `name=url,...`.
fn missing(name: &str, urls: &[Url], list: &[Url]) -> Option<String> {
    let absent: Vec<String> = urls
        .iter()
        .filter(|url| !list.iter().any(|other| same_addr(url, other)))
        .map(|url| format!("{name}={url}"))
        .collect();
    (!absent.is_empty()).then(|| absent.join(","))
}

fn same_addr(a: &Url, b: &Url) -> bool {
    urls_equivalent(&[a.as_str()], &[b.as_str()])
}

/// Describes the mismatch as etcd does, by comparing sorted lists.
fn difference(a: &[Url], b: &[Url]) -> String {
    let quoted = |urls: &[Url]| {
        let urls: Vec<String> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
        format!("[{}]", urls.join(" "))
    };
    if a.len() != b.len() {
        return format!("len({}) != len({})", quoted(a), quoted(b));
    }
    let mut pairs = a.iter().zip(b);
    match pairs.find(|(a, b)| !same_addr(a, b)) {
        Some((a, b)) => format!("resolved urls: {:?} != {:?}", a.as_str(), b.as_str()),
        None => String::new(),
    }
}

fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, state: ClusterState) -> Result<InitialCluster, Error> {
        InitialCluster::parse(text, state, "etcd-cluster".to_owned())
    }

    #[track_caller]
    fn check(cluster: &str, state: ClusterState, advertise: &str, error: Option<&str>) {
        let advertise: Vec<Url> =
            advertise.split(',').map(|url| Url::parse_advertised(url).unwrap()).collect();
        let result = parse(cluster, state).unwrap().check("a", &advertise);
        assert_eq!(result.err().map(|error| error.to_string()).as_deref(), error);
    }

    #[test]
    fn groups_and_sorts_members() {
        let initial = parse("b=http://b:1,a=http://a:2,a=http://a:1", ClusterState::New);
        assert_eq!(initial.unwrap().to_string(), "a=http://a:1,a=http://a:2,b=http://b:1");
    }

    #[test]
    fn rejects_malformed_member_list() {
        let message = |text: &str| parse(text, ClusterState::New).unwrap_err().to_string();
        let expected = "error setting up initial cluster: URL scheme must be http, https, unix, or \
                     unixs: ";
        assert_eq!(message("a"), expected);
        assert_eq!(message("a=x:1"), format!("{expected}x:1"));
    }

    #[test]
    fn local_member_must_be_listed() {
        use ClusterState::{Existing, New};
        check("a=http://h:1,b=http://h:2", New, "http://h:1", None);
        check("a=http://localhost:1", New, "http://127.0.0.1:1", None);
        check("a=http://[0000::1]:1", New, "http://[::1]:1", None);
        let expected = r#"couldn't find local name "a" in the initial cluster configuration"#;
        check("b=http://h:2", New, "http://h:1", Some(expected));
        check("b=http://h:2", Existing, "http://h:1", Some(expected));
        let expected = "--initial-cluster has a=http://h:3 but missing from --initial-advertise-peer-urls=http://h:1 (resolved urls: \"http://h:1\" != \"http://h:3\")";
        check("a=http://h:3", New, "http://h:1", Some(expected));
        let expected = "--initial-advertise-peer-urls has a=http://h:2 but missing from --initial-cluster=a=http://h:1";
        check("a=http://h:1", New, "http://h:1,http://h:2", Some(expected));
        check("a=http://h:3", Existing, "http://h:1", None);
        let expected = "initial cluster a=http://h:1,b=http://h:1 has duplicate url";
        check("a=http://h:1,b=http://h:1", New, "http://h:1", Some(expected));
        let expected = "initial cluster a=http://[::1]:1,b=http://[0::1]:1 has duplicate url";
        check("a=http://[::1]:1,b=http://[0::1]:1", New, "http://[::1]:1", Some(expected));
    }
}
