//! The alerts about certificates.

use std::fs;

use tempfile::TempDir;

use super::Prometheus;
use orrery_testkit::members::Setup;

/// A peer certificate, which members load even if all their URLs are plaintext.
pub(super) struct PeerFiles(TempDir);

impl PeerFiles {
    pub(super) fn new(setup: &mut Setup) -> PeerFiles {
        let files = PeerFiles(TempDir::new().unwrap());
        files.install(2999, &["cert", "key", "trusted-ca"]);
        let flag = |name| format!("--peer-{name}-file={}", files.0.path().join(name).display());
        setup.flags.extend(["cert", "key", "trusted-ca"].map(flag));
        files
    }

    /// Creates a certificate that expires in `year`, and writes only the files `names`.
    fn install(&self, year: i32, names: &[&str]) {
        let (key, mut params) =
            (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let certificate = params.self_signed(&key).unwrap();
        for name in names {
            let pem = if *name == "key" { key.serialize_pem() } else { certificate.pem() };
            fs::write(self.0.path().join(name), pem).unwrap();
        }
    }

    /// A renewal without its key must not end the alert about the expiry.
    pub(super) async fn check_alerts(&self, prometheus: &Prometheus) {
        self.install(2020, &["cert", "key"]);
        prometheus.wait_firing(&["orreryCertificateExpiring"]).await;
        self.install(2999, &["cert"]);
        prometheus.wait_firing(&["orreryCertificateExpiring", "orreryTLSReloadFailing"]).await;
    }
}
