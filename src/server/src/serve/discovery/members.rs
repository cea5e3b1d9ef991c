//! Members registered with the discovery service, in registration order.

#[derive(Debug, Default)]
pub(crate) struct PeerList {
    members: Vec<Peer>,
}

#[derive(Debug)]
struct Peer {
    key: String,
    /// In `--initial-cluster` syntax.
    member: String,
    create_rev: i64,
}

/// Reason for ignoring a registry entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("invalid peer info returned from discovery service")]
    Invalid,
    #[error("found duplicate peer from discovery service")]
    Duplicate,
}

impl PeerList {
    pub(crate) fn add(
        &mut self,
        key: &str,
        member: &str,
        create_rev: i64,
    ) -> Result<(), PeerError> {
        if !member.contains('=') {
            return Err(PeerError::Invalid);
        }
        if self.members.iter().any(|peer| peer.key == key) {
            return Err(PeerError::Duplicate);
        }
        let peer = Peer { key: key.into(), member: member.into(), create_rev };
        self.members.push(peer);
        self.members.sort_by_key(|peer| peer.create_rev);
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the member with `key` is, or can still become, one of the first `size`.
    pub(crate) fn admits(&self, key: &str, size: usize) -> bool {
        let mut first = self.members.iter().take(size);
        self.members.len() < size || first.any(|peer| peer.key == key)
    }

    /// Returns the first `size` members as an `--initial-cluster` value. More may have registered
    /// concurrently.
    pub(crate) fn cluster(&self, size: usize) -> String {
        let first = self.members.iter().take(size).map(|peer| peer.member.as_str());
        first.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a list from (name, create revision) pairs.
    fn peers(members: &[(&str, i64)]) -> PeerList {
        let mut peers = PeerList::default();
        for (name, revision) in members {
            let member = format!("{name}=http://{name}:1");
            peers.add(&format!("/members/{name}"), &member, *revision).unwrap();
        }
        peers
    }

    #[test]
    fn first_registered_members_form_cluster() {
        let peers = peers(&[("a", 9), ("b", 3), ("c", 5)]);
        assert_eq!(peers.cluster(2), "b=http://b:1,c=http://c:1");
        assert_eq!(peers.cluster(3), "b=http://b:1,c=http://c:1,a=http://a:1");
    }

    #[test]
    fn full_cluster_admits_only_its_members() {
        let peers = peers(&[("a", 9), ("b", 3), ("c", 5)]);
        let admits = |name, size| peers.admits(&format!("/members/{name}"), size);
        assert_eq!([admits("b", 2), admits("c", 2), admits("a", 2)], [true, true, false]);
        assert_eq!([admits("new", 3), admits("new", 4)], [false, true]);
    }

    #[test]
    fn ignores_invalid_and_duplicate_peers() {
        let mut peers = peers(&[("a", 1)]);
        assert_eq!(peers.add("/members/b", "nonsense", 2), Err(PeerError::Invalid));
        assert_eq!(peers.add("/members/a", "a=http://other:1", 2), Err(PeerError::Duplicate));
        assert_eq!(peers.len(), 1);
    }
}
