//! Verifies a peer's remote address against the SANs in its certificate, exactly as etcd does.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;

use super::certificate;
use orrery_concurrency::dependency::dns;

/// An address verification failure. The mismatch messages match etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SanError {
    #[error("tls: failed to parse certificate")]
    Unreadable,
    #[error("x509: certificate is valid for {valid}, not {remote}")]
    Address { valid: String, remote: IpAddr },
    #[error("tls: \"{remote}\" does not match any of DNSNames {names:?}")]
    Name { names: Vec<String>, remote: IpAddr },
}

/// Forward and reverse DNS lookups.
pub trait Resolver {
    fn lookup_host(&self, name: &str) -> impl Future<Output = Vec<IpAddr>> + Send;
    fn lookup_addr(&self, address: IpAddr) -> impl Future<Output = Vec<String>> + Send;
}

/// The operating system's resolver.
pub struct SystemResolver;

impl Resolver for SystemResolver {
    async fn lookup_host(&self, name: &str) -> Vec<IpAddr> {
        let addrs = dns::lookup_host(name, 0).await;
        addrs.into_iter().flatten().map(|addr| addr.ip()).collect()
    }

    async fn lookup_addr(&self, address: IpAddr) -> Vec<String> {
        Vec::from_iter(dns::lookup_addr(address).await)
    }
}

/// Checks that `certificate` is valid for the `remote` address. As in etcd, a certificate without
/// SANs is valid from anywhere; otherwise an IP SAN must match, or a DNS SAN by reverse or forward
/// lookup.
///
/// # Errors
/// Fails if no SAN matches. The error lists the certificate's SANs.
pub async fn check(certificate: &CertificateDer<'_>, remote: IpAddr) -> Result<(), SanError> {
    check_with(&SystemResolver, certificate, remote).await
}

async fn check_with(
    resolver: &impl Resolver,
    certificate: &CertificateDer<'_>,
    remote: IpAddr,
) -> Result<(), SanError> {
    let hosts = certificate::hosts(certificate).ok_or(SanError::Unreadable)?;
    let remote = remote.to_canonical();
    if hosts.addresses.contains(&remote) || hosts.addresses.is_empty() && hosts.names.is_empty() {
        return Ok(());
    }
    if hosts.names.is_empty() {
        let valid: Vec<String> = hosts.addresses.iter().map(IpAddr::to_string).collect();
        return Err(SanError::Address { valid: valid.join(", "), remote });
    }
    let matches_san = |name: &str| {
        let name = name.strip_suffix('.').unwrap_or(name);
        hosts.names.iter().any(|san| match san.strip_prefix('*') {
            Some(suffix) if suffix.starts_with('.') => name.ends_with(suffix),
            _ => san == name,
        })
    };
    if resolver.lookup_addr(remote).await.iter().any(|name| matches_san(name)) {
        return Ok(());
    }
    for name in hosts.names.iter().filter(|name| !name.starts_with("*.")) {
        let addresses = resolver.lookup_host(name).await;
        if addresses.iter().any(|address| address.to_canonical() == remote) {
            return Ok(());
        }
    }
    Err(SanError::Name { names: hosts.names, remote })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves `known.example` to 10.0.0.1, and 10.0.0.2 to `pod.deep.example`.
    struct MockResolver;

    impl Resolver for MockResolver {
        async fn lookup_host(&self, name: &str) -> Vec<IpAddr> {
            let addr = (name == "known.example").then(|| IpAddr::from([10, 0, 0, 1]));
            addr.into_iter().collect()
        }

        async fn lookup_addr(&self, address: IpAddr) -> Vec<String> {
            let is_known = address == IpAddr::from([10, 0, 0, 2]);
            is_known.then(|| "pod.deep.example.".to_owned()).into_iter().collect()
        }
    }

    fn certificate(hosts: &[&str]) -> CertificateDer<'static> {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let params = rcgen::CertificateParams::new(hosts).unwrap();
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[track_caller]
    fn assert_check(hosts: &[&str], remote: [u8; 4], expected: Option<&str>) {
        let certificate = certificate(hosts);
        let check = check_with(&MockResolver, &certificate, IpAddr::from(remote));
        let outcome = futures::executor::block_on(check);
        assert_eq!(outcome.err().map(|e| e.to_string()).as_deref(), expected, "{hosts:?}");
    }

    #[test]
    fn verifies_remote_address_against_sans() {
        assert_check(&[], [10, 9, 9, 9], None);
        assert_check(&["10.0.0.1", "10.0.0.3"], [10, 0, 0, 3], None);
        let msg = "x509: certificate is valid for 10.0.0.1, not 10.0.0.3";
        assert_check(&["10.0.0.1"], [10, 0, 0, 3], Some(msg));
        assert_check(&["10.0.0.9", "known.example"], [10, 0, 0, 1], None);
        assert_check(&["*.deep.example"], [10, 0, 0, 2], None);
        assert_check(&["pod.deep.example"], [10, 0, 0, 2], None);
        let msg =
            r#"tls: "10.0.0.3" does not match any of DNSNames ["*.deep.example", "known.example"]"#;
        assert_check(&["*.deep.example", "known.example"], [10, 0, 0, 3], Some(msg));
    }
}
