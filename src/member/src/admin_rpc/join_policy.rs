//! Who may join the cluster through this member.
//!
//! In etcd only an administrator adds members, so a configuration that does not mention joins
//! permits none. Otherwise a request needs the token, if there is one, and at least one proof that
//! clients do not have: a generated token, or a certificate that only peers get.

use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::Options;
use orrery_concurrency::dependency::{Dependency, Kind, single_flight::SingleFlight};
use orrery_input::small_file::{GENERATE_ADVICE, SecretFile, Weakness};
use orrery_tls::TlsInfo;

/// Time for reading the CA files. The joining member repeats its request.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Authentication required to join through this member.
#[derive(Clone, Debug, Default)]
pub struct JoinPolicy {
    /// Whether the peer ports require a certificate from the peer CA.
    pub by_certificate: bool,
    pub token: Option<JoinToken>,
}

/// The secret in `--join-token-file`.
#[derive(Clone, Debug)]
pub struct JoinToken {
    /// Represents the token in a join request.
    pub digest: Bytes,
    /// Set if the token is not known to be secret.
    pub weakness: Option<Weakness>,
}

/// The TLS settings of a member that has certificate files for both clients and peers.
#[derive(Clone)]
pub struct ListenerTls {
    pub clients: TlsInfo,
    pub peers: TlsInfo,
}

/// Why a join request is rejected. The joining member logs it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JoinRefusal {
    #[error(
        "the contacted member has none of --members, --join and --join-token-file, and rejects \
         all joins"
    )]
    Disabled,
    #[error("--join-token-file does not match the members' token")]
    WrongToken,
    #[error(
        "the contacted member does not verify peer certificates, and has no --join-token-file in \
         hex or base64; {GENERATE_ADVICE}"
    )]
    Unverified,
    #[error(
        "a client's certificate may pass as a peer's at the contacted member, so the members need \
         --peer-cert-allowed-cn, or a --join-token-file in hex or base64; {GENERATE_ADVICE}"
    )]
    SharedCa,
}

impl JoinToken {
    pub fn new(file: &SecretFile) -> JoinToken {
        let digest = Bytes::copy_from_slice(&Sha256::digest(file.bytes()));
        JoinToken { digest, weakness: file.weakness_as_whole() }
    }

    fn matches(&self, presented: &[u8]) -> bool {
        // Hash both again so that the comparison's timing leaks nothing.
        Sha256::digest(&self.digest) == Sha256::digest(presented)
    }
}

impl Options {
    /// Decides on a join request whose token has the digest `presented`.
    pub(crate) async fn check_join(&self, presented: &[u8]) -> Result<(), JoinRefusal> {
        match &self.join_policy.token {
            None if !self.can_join => return Err(JoinRefusal::Disabled),
            Some(token) if !token.matches(presented) => return Err(JoinRefusal::WrongToken),
            Some(JoinToken { weakness: None, .. }) => return Ok(()),
            Some(_) | None => {}
        }
        match &self.listener_tls {
            _ if !self.join_policy.by_certificate => Err(JoinRefusal::Unverified),
            Some(tls) if tls.clients_pass_as_peers().await => Err(JoinRefusal::SharedCa),
            Some(_) | None => Ok(()),
        }
    }
}

impl ListenerTls {
    /// Reads the CA files again, because the listeners reload them. True if they do not respond.
    async fn clients_pass_as_peers(&self) -> bool {
        static READS: SingleFlight<bool> = SingleFlight::new("ca-files");
        let ListenerTls { clients, peers } = self.clone();
        let files = Dependency::new(Kind::TlsFiles, "the CA files");
        let read = READS.run(files, move || orrery_tls::clients_pass_as_peers(&clients, &peers));
        !matches!(timeout(READ_TIMEOUT, read).await, Ok(Ok(false)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{JoinRefusal::*, *};
    use orrery_tls::{CLIENT_CA_FILE, CaSet, CertPair, FlagNames, PEER_CA_FILE, Trust};

    fn options(can_join: bool, by_certificate: bool, token: Option<Option<Weakness>>) -> Options {
        let token = token.map(|weakness| JoinToken { digest: "token".into(), weakness });
        let join_policy = JoinPolicy { by_certificate, token };
        Options { can_join, join_policy, ..Options::default() }
    }

    const GENERATED: Option<Option<Weakness>> = Some(None);
    const WEAK: Option<Option<Weakness>> = Some(Some(Weakness::Line(1)));

    #[tokio::test]
    async fn join_needs_an_opt_in_and_a_proof() {
        for (options, presented, expected) in [
            (options(false, true, None), "", Err(Disabled)),
            (options(true, true, None), "", Ok(())),
            (options(false, false, GENERATED), "token", Ok(())),
            (options(true, true, GENERATED), "", Err(WrongToken)),
            (options(true, false, WEAK), "token", Err(Unverified)),
            (options(false, true, WEAK), "token", Ok(())),
            (options(true, true, WEAK), "other", Err(WrongToken)),
        ] {
            assert_eq!(options.check_join(presented.as_bytes()).await, expected);
        }
    }

    #[tokio::test]
    async fn certificate_is_no_proof_once_the_peer_ca_signs_for_clients() {
        let dir = tempfile::tempdir().unwrap();
        CaSet::open_or_create(dir.path(), 1, false).unwrap();
        let trusting = |name| TlsInfo {
            server: CertPair { cert: "unused".into(), key: "unused".into() },
            client: None,
            trust: Trust::File(dir.path().join(name)),
            client_cert_auth: true,
            crl: None,
            allowed: Default::default(),
            name_source: Default::default(),
            check_address: true,
            protocol: Default::default(),
            flags: FlagNames::PEERS,
        };
        let tls = ListenerTls { clients: trusting(CLIENT_CA_FILE), peers: trusting(PEER_CA_FILE) };
        let check = async |token| {
            let options = Options { listener_tls: Some(tls.clone()), ..options(true, true, token) };
            options.check_join(b"token").await
        };
        assert_eq!(check(None).await, Ok(()));
        fs::copy(dir.path().join(CLIENT_CA_FILE), dir.path().join(PEER_CA_FILE)).unwrap();
        assert_eq!(check(None).await, Err(SharedCa));
        assert_eq!(check(WEAK).await, Err(SharedCa));
        assert_eq!(check(GENERATED).await, Ok(()));
    }
}
