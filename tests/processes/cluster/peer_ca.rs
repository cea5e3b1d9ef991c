//! Tests that with the CAs from `orrery certs`, the peer port rejects client certificates.

use std::{path::Path, process::Command};

use orrery_testkit::members::Setup;

const WARNING: &str = "a client's certificate may pass as a peer's";

/// Returns true if the peer URL accepts a TLS connection with this certificate.
fn is_admitted(url: &str, certificates: &Path, name: &str) -> bool {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--max-time", "20", "--cacert", "ca.crt", &format!("{url}/version")]);
    curl.args(["--cert", &format!("{name}.crt"), "--key", &format!("{name}.key")]);
    curl.current_dir(certificates).output().unwrap().status.success()
}

/// If one CA signs for both peers and clients, `etcdclient.crt` passes as a peer's certificate.
#[tokio::test]
async fn only_shared_ca_admits_clients_as_peers_and_warns() {
    for is_shared in [false, true] {
        let mut setup = Setup::secure(1);
        let certificates = setup.certificates().unwrap();
        if is_shared {
            for flag in &mut setup.flags {
                *flag =
                    flag.replace("/peer-ca.crt", "/ca.crt").replace("/client-ca.crt", "/ca.crt");
            }
        }
        let cluster = setup.start().await;
        assert!(is_admitted(&cluster.peer_url(0), &certificates, "peer"));
        assert_eq!(is_admitted(&cluster.peer_url(0), &certificates, "etcdclient"), is_shared);
        assert_eq!(cluster.startup_log(0).await.contains(WARNING), is_shared);
    }
}
