//! X.509 certificate chain verification.
//!
//! Hand-written, rather than using `rustls-webpki`, to behave exactly like Go's crypto/x509: those
//! rules decide which clients, servers and peers etcd accepts. tests/fixtures/certificates records
//! Go's verdict for many kinds of certificate.

mod certificate;
mod crl;
mod names;
mod signature;

use chrono::{DateTime, SecondsFormat};
use rustls::pki_types::{SignatureVerificationAlgorithm, UnixTime};
use x509_parser::x509::X509Version;

use super::{spiffe, x509};
pub use certificate::Certificate;
pub use crl::Crl;
pub use signature::SigVerifier;

/// Maximum number of issuer candidates tried per verification, as in Go. The remote side controls
/// the intermediates, so the search must be bounded.
const CANDIDATES_MAX: usize = 100;

/// The extended key usage required of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Client,
    Server,
}

/// A verification failure. Messages match Go's, which etcd logs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertError {
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("x509: unsupported kind of public key")]
    UnsupportedKey,
    #[error("x509: unhandled critical extension")]
    CriticalExtension,
    #[error(
        "x509: certificate has expired or is not yet valid: current time {now} is after {end}",
        now = time(*now),
        end = time(*end)
    )]
    Expired { now: i64, end: i64 },
    #[error(
        "x509: certificate has expired or is not yet valid: current time {now} is before {start}",
        now = time(*now),
        start = time(*start)
    )]
    NotYetValid { now: i64, start: i64 },
    #[error("x509: certificate signed by unknown authority")]
    UnknownAuthority,
    #[error(
        "x509: certificate signed by unknown authority (possibly because of {hint:?} while trying \
         to verify candidate authority certificate {candidate:?})"
    )]
    InvalidIssuer { hint: String, candidate: String },
    #[error("x509: certificate is not authorized to sign other certificates")]
    NotCa,
    #[error("x509: too many intermediates for path length constraint")]
    PathTooLong,
    #[error("x509: certificate specifies an incompatible key usage")]
    KeyUsage,
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    NameConstraint(String),
    #[error("transport: certificate revoked")]
    Revoked,
    #[error("certificate revocation list is not signed by the CA it names")]
    BadCrlSignature,
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    TooManyAttempts,
}

/// Trusted roots and revocation lists.
#[derive(Clone, Debug, Default)]
pub struct TrustStore {
    pub roots: Vec<Certificate>,
    pub crls: Vec<Crl>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CertKind {
    Root,
    /// Presented along with the leaf certificate.
    Intermediate,
}

/// A depth-first search for a chain from a leaf certificate to a trusted root.
struct ChainBuilder<'a> {
    store: &'a TrustStore,
    /// The presented intermediates.
    pool: &'a [Certificate],
    purpose: Purpose,
    binds_trust_domains: bool,
    now: i64,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    candidates_left: usize,
}

impl TrustStore {
    /// Verifies the first of `certs` for `purpose` at `now`, using the rest as intermediates. Does
    /// not check the host name.
    ///
    /// # Errors
    /// Fails if no valid chain exists.
    pub fn verify(
        &self,
        certs: &[Certificate],
        purpose: Purpose,
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), CertError> {
        self.verify_with(certs, purpose, now, algorithms, false)
    }

    /// Like [`TrustStore::verify`]. With `binds_trust_domains`, a CA that names a SPIFFE trust
    /// domain is valid only for URIs in it.
    pub(super) fn verify_with(
        &self,
        certs: &[Certificate],
        purpose: Purpose,
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        binds_trust_domains: bool,
    ) -> Result<(), CertError> {
        let (leaf, pool) = certs.split_first().ok_or(CertError::Malformed)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let (store, candidates_left) = (self, CANDIDATES_MAX);
        let mut builder = ChainBuilder {
            store,
            pool,
            purpose,
            binds_trust_domains,
            now,
            algorithms,
            candidates_left,
        };
        // An unsupported key would fail the handshake anyway.
        if !algorithms.iter().any(|alg| *alg.public_key_alg_id() == *leaf.key.algorithm) {
            return Err(CertError::UnsupportedKey);
        }
        leaf.check_valid(now)?;
        if self.roots.iter().any(|c| c.der == leaf.der) {
            return builder.check_chain(&[leaf]);
        }
        builder.extend(&mut vec![leaf])
    }
}

impl<'a> ChainBuilder<'a> {
    /// Tries to extend `chain` from its last certificate to a root.
    fn extend(&mut self, chain: &mut Vec<&'a Certificate>) -> Result<(), CertError> {
        let Some(&last) = chain.last() else { return Err(CertError::Malformed) };
        let (mut hint_err, mut last_err) = (None, None);
        let roots = self.store.roots.as_slice();
        for (kind, candidates) in [(CertKind::Root, roots), (CertKind::Intermediate, self.pool)] {
            for candidate in candidates.iter().filter(|c| c.subject == last.issuer) {
                if self.candidates_left == 0 {
                    return Err(CertError::TooManyAttempts);
                }
                self.candidates_left -= 1;
                if chain.iter().any(|c| c.is_same_entity(candidate)) {
                    continue;
                }
                if let Err(hint) = candidate.check_issued(last, self.algorithms) {
                    let (hint, candidate) = (hint.to_owned(), candidate.name());
                    hint_err.get_or_insert(CertError::InvalidIssuer { hint, candidate });
                    continue;
                }
                let checked = candidate.check_as_issuer(kind, chain.len() - 1, self.now);
                chain.push(candidate);
                let result = checked.and_then(|()| match kind {
                    CertKind::Root => self.check_chain(chain),
                    CertKind::Intermediate => self.extend(chain),
                });
                chain.pop();
                match result {
                    Ok(()) => return Ok(()),
                    Err(err) => last_err = Some(err),
                }
            }
        }
        Err(last_err.or(hint_err).unwrap_or(CertError::UnknownAuthority))
    }

    /// Checks key usage, name constraints and revocation on a complete chain, leaf first.
    fn check_chain(&self, chain: &[&Certificate]) -> Result<(), CertError> {
        let allows = |certificate: &&Certificate| {
            certificate.purposes.is_none_or(|usage| match self.purpose {
                Purpose::Client => usage.client,
                Purpose::Server => usage.server,
            })
        };
        if !chain.iter().all(allows) {
            return Err(CertError::KeyUsage);
        }
        if self.binds_trust_domains {
            chain[1..].iter().try_for_each(|ca| ca.check_trust_domain(chain[0]))?;
        }
        for (i, ca) in chain.iter().enumerate() {
            let Some(constraints) = &ca.constraints else { continue };
            for child in &chain[..i] {
                let names = child.sans.as_ref().map_or(&[][..], |(_, names)| names);
                constraints.check(names, &child.subject).map_err(CertError::NameConstraint)?;
            }
        }
        // The root is not checked for revocation, unless it is the leaf itself.
        let count = chain.len().saturating_sub(1).max(1);
        for (i, certificate) in chain.iter().take(count).enumerate() {
            for crl in &self.store.crls {
                crl.check(certificate, chain.get(i + 1).copied(), self.algorithms)?;
            }
        }
        Ok(())
    }
}

impl Certificate {
    /// Returns true if `time` is within the validity period.
    pub(super) fn is_valid_at(&self, time: UnixTime) -> bool {
        i64::try_from(time.as_secs()).is_ok_and(|now| self.valid.contains(&now))
    }

    /// Runs the checks that apply at every position in a chain.
    fn check_valid(&self, now: i64) -> Result<(), CertError> {
        if self.has_unhandled {
            Err(CertError::CriticalExtension)
        } else if now < *self.valid.start() {
            Err(CertError::NotYetValid { now, start: *self.valid.start() })
        } else if now > *self.valid.end() {
            Err(CertError::Expired { now, end: *self.valid.end() })
        } else {
            Ok(())
        }
    }

    /// Returns true if the certificate may sign others. Before v3 there is no CA flag to require.
    pub fn may_issue(&self) -> bool {
        let is_ca = match &self.basic {
            Some(constraints) => constraints.ca,
            None => self.version != X509Version::V3,
        };
        is_ca && self.may_sign
    }

    /// Checks that this certificate may sign others and has signed `child`.
    fn check_issued(
        &self,
        child: &Certificate,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), &'static str> {
        if !self.may_issue() {
            return Err("x509: invalid signature: parent certificate cannot sign this kind of \
                        certificate");
        }
        self.key.verify(&child.signature, algorithms)
    }

    /// Checks that this certificate can act as a `kind` issuer above `depth` intermediates.
    fn check_as_issuer(&self, kind: CertKind, depth: usize, now: i64) -> Result<(), CertError> {
        self.check_valid(now)?;
        let is_ca = self.basic.as_ref().is_some_and(|constraints| constraints.ca);
        if kind == CertKind::Intermediate && !is_ca {
            return Err(CertError::NotCa);
        }
        let max = self.basic.as_ref().and_then(|c| c.path_len_constraint);
        if max.is_some_and(|max| depth > usize::try_from(max).unwrap_or(usize::MAX)) {
            return Err(CertError::PathTooLong);
        }
        Ok(())
    }

    /// Checks that the URIs of `leaf` are in this CA's trust domain, if it names one.
    fn check_trust_domain(&self, leaf: &Certificate) -> Result<(), CertError> {
        let domains: Vec<String> =
            x509::uris(&self.der).iter().filter_map(|uri| spiffe::trust_domain(uri)).collect();
        let is_own = |uri: &str| spiffe::trust_domain(uri).is_some_and(|d| domains.contains(&d));
        match x509::uris(&leaf.der).iter().find(|uri| !domains.is_empty() && !is_own(uri)) {
            Some(uri) => Err(CertError::NameConstraint(format!(
                "URI {uri:?} is outside the trust domain {:?}",
                domains.join(", ")
            ))),
            None => Ok(()),
        }
    }

    /// Compares subject, key and SANs, to detect cycles among cross-signed CAs.
    fn is_same_entity(&self, other: &Certificate) -> bool {
        let names = |c: &Certificate| c.sans.as_ref().map(|(extension, _)| extension.clone());
        self.subject == other.subject && self.key == other.key && names(self) == names(other)
    }
}

fn time(seconds: i64) -> String {
    let time = DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

#[cfg(test)]
mod tests;
