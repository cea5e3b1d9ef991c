//! Whether a certificate leads to an authority that is trusted. The rules are those of Go's
//! crypto/x509, by which etcd lets clients, servers and members in: tests/fixtures/certificates has
//! what it makes of many shapes.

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

/// Most candidates for an issuer that are looked at for one certificate, as in Go. The other side
/// chooses what it sends along.
const CANDIDATES_MAX: usize = 100;

/// What a certificate is shown for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Client,
    Server,
}

/// In Go's words, which etcd logs.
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
    #[error("its authority has not signed the list of revoked certificates that names it")]
    ForgedList,
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    TooMany,
}

/// What certificates are judged by.
#[derive(Clone, Debug, Default)]
pub struct Authorities {
    pub certificates: Vec<Certificate>,
    pub revoked: Vec<List>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Trusted,
    /// Sent along with the certificate that is asked about.
    Between,
}

/// The search for a way from a certificate to an authority.
struct Search<'a> {
    trusted: &'a Authorities,
    between: &'a [Certificate],
    purpose: Purpose,
    now: i64,
    algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    candidates_left: usize,
}

impl Authorities {
    /// Whether the first certificate, with the help of the others, is good for this purpose now.
    /// For which host it is good is another question.
    ///
    /// # Errors
    /// What is wrong with it.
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
        // Such a key would be of no use in the handshake either.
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
    /// Looks for a way on from the last certificate of the chain.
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

    /// Judges a chain as a whole, from the certificate that is asked about to the authority.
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
        // A trusted authority is not asked whether it is revoked itself.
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
    /// Whether it has begun to be valid and has not expired.
    pub(super) fn is_valid_at(&self, time: UnixTime) -> bool {
        i64::try_from(time.as_secs()).is_ok_and(|now| self.valid.contains(&now))
    }

    /// What each certificate must meet, wherever it is in the chain.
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

    /// Whether it may sign others, as far as it says. The older versions cannot say it.
    pub fn may_issue(&self) -> bool {
        let is_authority = match &self.authority {
            Some(constraints) => constraints.ca,
            None => self.version != X509Version::V3,
        };
        is_authority && self.may_sign
    }

    /// Whether this authority has signed that certificate, and may.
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

    /// Whether it may be in this place, with `between` others before the one that is asked about.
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

    /// Authorities that sign each other would lead in circles.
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
