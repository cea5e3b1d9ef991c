//! Whether a client's certificate also passes as a peer's.

use super::{AllowList, TlsInfo, Trust, chain::Certificate, read};

/// Returns whether the peer listeners may accept a certificate that was issued to a client. False
/// only if the settings and the current CA files rule that out.
pub fn clients_pass_as_peers(clients: &TlsInfo, peers: &TlsInfo) -> bool {
    let client_uris = if let AllowList::Uris(uris) = &clients.allowed { &uris[..] } else { &[] };
    let is_unrestricted = match &peers.allowed {
        AllowList::All => true,
        AllowList::Uris(peers) => peers
            .iter()
            .any(|peer| peer.is_domain() || client_uris.iter().any(|uri| peer.includes(uri))),
        AllowList::Names(_) | AllowList::Hosts(_) => false,
    };
    let Trust::File(peer_cas) = &peers.trust else { return false };
    let Trust::File(client_cas) = &clients.trust else {
        return is_unrestricted && clients.client_cert_auth;
    };
    is_unrestricted
        && match (read::roots("", client_cas), read::roots("", peer_cas)) {
            (Ok(clients), Ok(peers)) => !are_separate(&clients, &peers),
            _ => true,
        }
}

/// Returns whether no certificate can be valid under both sets of CAs. A peer CA below a client CA
/// may be the one that issues the clients' certificates, so both directions count.
fn are_separate(clients: &[Certificate], peers: &[Certificate]) -> bool {
    has_no_chain(clients, peers) && has_no_chain(peers, clients)
}

/// Returns whether no chain can lead from one of the CAs `from` to one of `to`.
fn has_no_chain(from: &[Certificate], to: &[Certificate]) -> bool {
    from.iter().all(|ca| {
        // True for a root. Any other issuer in the file is checked in its turn.
        let has_known_issuer = from.iter().any(|issuer| issuer.subject == ca.issuer);
        let is_sibling = |it: &Certificate| it.issuer == ca.issuer && it.subject != ca.issuer;
        to.iter().all(|other| other.key != ca.key && (has_known_issuer || is_sibling(other)))
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

    use super::*;

    struct Ca {
        params: CertificateParams,
        key: KeyPair,
    }

    impl Ca {
        fn new(name: &str) -> Ca {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            Ca { params, key: KeyPair::generate().unwrap() }
        }

        fn signed_by(&self, parent: &Ca) -> Certificate {
            let issuer = Issuer::from_params(&parent.params, &parent.key);
            Certificate::parse(self.params.signed_by(&self.key, &issuer).unwrap().der()).unwrap()
        }
    }

    #[test]
    fn cas_are_separate_only_if_no_chain_can_connect_them() {
        let [root, other, a, b, below_a] = ["root", "other", "a", "b", "below"].map(Ca::new);
        // Each CA is given with its issuer.
        let separate = |clients: &[(&Ca, &Ca)], peers: &[(&Ca, &Ca)]| {
            let file = |cas: &[(&Ca, &Ca)]| Vec::from_iter(cas.iter().map(|c| c.0.signed_by(c.1)));
            are_separate(&file(clients), &file(peers))
        };
        assert!(separate(&[(&root, &root)], &[(&other, &other)]));
        assert!(separate(&[(&a, &root), (&root, &root)], &[(&other, &other)]));
        assert!(separate(&[(&a, &root)], &[(&b, &root)]));

        assert!(!separate(&[(&root, &root)], &[(&a, &root)]));
        assert!(!separate(&[(&root, &root)], &[(&below_a, &a)]));
        assert!(!separate(&[(&root, &root)], &[(&other, &other), (&root, &root)]));
        assert!(!separate(&[(&root, &root)], &[(&root, &other)]));
        assert!(!separate(&[(&a, &root)], &[(&root, &root)]));
        assert!(!separate(&[(&a, &root)], &[(&b, &root), (&root, &root)]));
        assert!(!separate(&[(&below_a, &a)], &[(&root, &root)]));
    }
}
