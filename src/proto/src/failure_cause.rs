//! Derives the [`FailureCause`] of a connection from the types of its errors.

use std::{error::Error, io, iter};

use rustls::{AlertDescription, CertificateError};

use super::diagnosis::FailureCause;

/// A message whose cause no other type carries.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct Classified(FailureCause, String);

impl FailureCause {
    /// Returns the first cause that `error` or its sources indicate, if any.
    pub fn find(error: &(dyn Error + 'static)) -> Option<FailureCause> {
        iter::successors(Some(error), |error| source(*error)).find_map(classify)
    }

    /// Like [`FailureCause::find`], for a dial, where any other error means that nothing responded.
    pub fn of_dial(error: &(dyn Error + 'static)) -> FailureCause {
        FailureCause::find(error).unwrap_or(FailureCause::NoResponse)
    }

    /// Returns an I/O error in which [`FailureCause::find`] finds this cause.
    pub fn error(self, kind: io::ErrorKind, message: impl ToString) -> io::Error {
        io::Error::new(kind, Classified(self, message.to_string()))
    }
}

/// `io::Error::source` skips the error that it wraps.
fn source<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => Some(error.get_ref()?),
        None => error.source(),
    }
}

fn classify(error: &(dyn Error + 'static)) -> Option<FailureCause> {
    if let Some(Classified(cause, _)) = error.downcast_ref() {
        return Some(*cause);
    }
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return (error.kind() == io::ErrorKind::ConnectionRefused).then_some(FailureCause::Refused);
    }
    Some(match error.downcast_ref::<rustls::Error>()? {
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired)
        | rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        ) => FailureCause::Expired,
        _ => FailureCause::Tls,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_follows_types_and_ignores_words() {
        let alert = |alert| io::Error::other(rustls::Error::AlertReceived(alert));
        for (error, expected) in [
            (io::Error::new(io::ErrorKind::ConnectionRefused, "tls-1"), FailureCause::Refused),
            (io::Error::new(io::ErrorKind::TimedOut, "lookup-tls"), FailureCause::NoResponse),
            (FailureCause::Name.error(io::ErrorKind::Other, "x509"), FailureCause::Name),
            (alert(AlertDescription::CertificateExpired), FailureCause::Expired),
            (alert(AlertDescription::UnknownCA), FailureCause::Tls),
        ] {
            assert_eq!(FailureCause::of_dial(&io::Error::other(error)), expected);
        }
    }
}
