//! Cipher suite selection by Go's names.

use rustls::{CipherSuite, SupportedCipherSuite, crypto::aws_lc_rs::ALL_CIPHER_SUITES};

/// Suite names used by Go and etcd. rustls does not implement the suites without forward secrecy or
/// authenticated encryption, which Go calls insecure.
const NAMES: [(&str, CipherSuite); 11] = [
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    // Short aliases accepted by etcd.
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// The other names that etcd accepts.
const UNSUPPORTED: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
];

/// The enabled TLS 1.2 suites; empty means all. As in Go, TLS 1.3 suites are not configurable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suites(Vec<CipherSuite>);

impl Suites {
    /// Returns whether etcd has a suite of this name and Orrery does not.
    pub fn is_unsupported(name: &str) -> bool {
        UNSUPPORTED.contains(&name)
    }

    /// Skips unsupported suites if any other remains.
    ///
    /// # Errors
    /// Returns the first name that is neither supported nor skipped.
    pub fn parse(names: &[String]) -> Result<Suites, String> {
        let suite = |name: &String| {
            let entry = NAMES.iter().find(|(entry, _)| entry == name);
            entry.map(|(_, suite)| *suite).ok_or_else(|| name.clone())
        };
        let skips = !names.iter().all(|name| Suites::is_unsupported(name));
        let used = names.iter().filter(|name| !(skips && Suites::is_unsupported(name)));
        used.map(suite).collect::<Result<_, _>>().map(Suites)
    }

    /// Returns the TLS 1.3 suites, followed by the configured ones in order.
    pub fn supported(&self) -> Vec<SupportedCipherSuite> {
        if self.0.is_empty() {
            return ALL_CIPHER_SUITES.to_vec();
        }
        let tls13 = ALL_CIPHER_SUITES.iter().filter(|suite| suite.tls13().is_some());
        let configured = self.0.iter().flat_map(|suite| {
            ALL_CIPHER_SUITES.iter().filter(move |entry| entry.suite() == *suite)
        });
        let tls12 = configured.filter(|suite| suite.tls13().is_none());
        tls13.chain(tls12).copied().collect()
    }
}
