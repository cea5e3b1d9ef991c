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

pub use certificate::Certificate;
pub use crl::List;
pub use signature::Signatures;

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
pub enum Refusal {
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("x509: unsupported kind of public key")]
    Key,
    #[error("x509: unhandled critical extension")]
    BeyondUs,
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
        "x509: certificate signed by unknown authority (possibly because of {why:?} while trying \
         to verify candidate authority certificate {candidate:?})"
    )]
    DoubtfulAuthority { why: String, candidate: String },
    #[error("x509: certificate is not authorized to sign other certificates")]
    NoAuthority,
    #[error("x509: too many intermediates for path length constraint")]
    TooFar,
    #[error("x509: certificate specifies an incompatible key usage")]
    Purpose,
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    Name(String),
    #[error("transport: certificate revoked")]
    Revoked,
    #[error("certificate revocation list is not signed by the CA it names")]
    ForgedList,
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    TooMany,
}

/// Trusted roots and revocation lists.
#[derive(Clone, Debug, Default)]
pub struct Authorities {
    pub certificates: Vec<Certificate>,
    pub revoked: Vec<List>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Trusted,
    /// Presented along with the leaf certificate.
    Between,
}

/// A depth-first search for a chain from a leaf certificate to a trusted root.
struct Search<'a> {
    trusted: &'a Authorities,
    /// The presented intermediates.
    between: &'a [Certificate],
    purpose: Purpose,
    now: i64,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    candidates_left: usize,
}

impl Authorities {
    /// Verifies the first of `certs` for `purpose` at `now`, using the rest as intermediates. Does
    /// not check the host name.
    ///
    /// # Errors
    /// Fails if no valid chain exists.
    pub fn check(
        &self,
        shown: &[Certificate],
        purpose: Purpose,
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), Refusal> {
        let (leaf, between) = shown.split_first().ok_or(Refusal::Malformed)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let (trusted, candidates_left) = (self, CANDIDATES_MAX);
        let mut search = Search { trusted, between, purpose, now, algorithms, candidates_left };
        // An unsupported key would fail the handshake anyway.
        if !algorithms.iter().any(|it| *it.public_key_alg_id() == *leaf.key.algorithm) {
            return Err(Refusal::Key);
        }
        leaf.check_itself(now)?;
        if self.certificates.iter().any(|it| it.der == leaf.der) {
            return search.judge(&[leaf]);
        }
        search.extend(&mut vec![leaf])
    }
}

impl<'a> Search<'a> {
    /// Tries to extend `chain` from its last certificate to a root.
    fn extend(&mut self, chain: &mut Vec<&'a Certificate>) -> Result<(), Refusal> {
        let Some(&last) = chain.last() else { return Err(Refusal::Malformed) };
        let (mut doubt, mut refusal) = (None, None);
        let trusted = self.trusted.certificates.as_slice();
        for (place, candidates) in [(Place::Trusted, trusted), (Place::Between, self.between)] {
            for candidate in candidates.iter().filter(|it| it.subject == last.issuer) {
                if self.candidates_left == 0 {
                    return Err(Refusal::TooMany);
                }
                self.candidates_left -= 1;
                if chain.iter().any(|it| it.is_same_holder(candidate)) {
                    continue;
                }
                if let Err(why) = candidate.check_issued(last, self.algorithms) {
                    let (why, candidate) = (why.to_owned(), candidate.name());
                    doubt.get_or_insert(Refusal::DoubtfulAuthority { why, candidate });
                    continue;
                }
                let fits = candidate.check_place(place, chain.len() - 1, self.now);
                chain.push(candidate);
                let found = fits.and_then(|()| match place {
                    Place::Trusted => self.judge(chain),
                    Place::Between => self.extend(chain),
                });
                chain.pop();
                match found {
                    Ok(()) => return Ok(()),
                    Err(why) => refusal = Some(why),
                }
            }
        }
        Err(refusal.or(doubt).unwrap_or(Refusal::UnknownAuthority))
    }

    /// Checks key usage, name constraints and revocation on a complete chain, leaf first.
    fn judge(&self, chain: &[&Certificate]) -> Result<(), Refusal> {
        let allows = |certificate: &&Certificate| {
            certificate.purposes.is_none_or(|named| match self.purpose {
                Purpose::Client => named.client,
                Purpose::Server => named.server,
            })
        };
        if !chain.iter().all(allows) {
            return Err(Refusal::Purpose);
        }
        for (at, authority) in chain.iter().enumerate() {
            let Some(constraints) = &authority.constraints else { continue };
            for below in &chain[..at] {
                let names = below.names.as_ref().map_or(&[][..], |(_, names)| names);
                constraints.check(names, &below.subject).map_err(Refusal::Name)?;
            }
        }
        // The root is not checked for revocation, unless it is the leaf itself.
        let count = chain.len().saturating_sub(1).max(1);
        for (at, certificate) in chain.iter().take(count).enumerate() {
            for list in &self.trusted.revoked {
                list.check(certificate, chain.get(at + 1).copied(), self.algorithms)?;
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
    fn check_itself(&self, now: i64) -> Result<(), Refusal> {
        if self.is_beyond_us {
            Err(Refusal::BeyondUs)
        } else if now < *self.valid.start() {
            Err(Refusal::NotYetValid { now, start: *self.valid.start() })
        } else if now > *self.valid.end() {
            Err(Refusal::Expired { now, end: *self.valid.end() })
        } else {
            Ok(())
        }
    }

    /// Returns true if the certificate may sign others. Before v3 there is no CA flag to require.
    pub fn may_issue(&self) -> bool {
        let is_authority = match &self.authority {
            Some(constraints) => constraints.ca,
            None => self.version != X509Version::V3,
        };
        is_authority && self.may_sign
    }

    /// Checks that this certificate may sign others and has signed `child`.
    fn check_issued(
        &self,
        issued: &Certificate,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), &'static str> {
        if !self.may_issue() {
            return Err("x509: invalid signature: parent certificate cannot sign this kind of \
                        certificate");
        }
        self.key.check(&issued.signature, algorithms)
    }

    /// Checks that this certificate can act as a `kind` issuer above `depth` intermediates.
    fn check_place(&self, place: Place, between: usize, now: i64) -> Result<(), Refusal> {
        self.check_itself(now)?;
        let says_so = self.authority.as_ref().is_some_and(|constraints| constraints.ca);
        if place == Place::Between && !says_so {
            return Err(Refusal::NoAuthority);
        }
        let most = self.authority.as_ref().and_then(|it| it.path_len_constraint);
        if most.is_some_and(|most| between > usize::try_from(most).unwrap_or(usize::MAX)) {
            return Err(Refusal::TooFar);
        }
        Ok(())
    }

    /// Compares subject, key and SANs, to detect cycles among cross-signed CAs.
    fn is_same_holder(&self, other: &Certificate) -> bool {
        let names = |it: &Certificate| it.names.as_ref().map(|(extension, _)| extension.clone());
        self.subject == other.subject && self.key == other.key && names(self) == names(other)
    }
}

fn time(seconds: i64) -> String {
    let time = DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

#[cfg(test)]
mod tests;
