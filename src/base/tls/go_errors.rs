//! Translates handshake errors to Go's exact messages, which etcd logs and operators search for.

use std::io;

use rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible,
    pki_types::UnixTime,
};

use super::chain::Refusal;

/// Returns Go's message for a TLS error, or the error's own message if there is no equivalent.
pub fn words(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return "EOF".to_owned();
    }
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    inner.and_then(of_tls).unwrap_or_else(|| error.to_string())
}

fn of_tls(error: &Error) -> Option<String> {
    Some(match error {
        Error::AlertReceived(alert) => format!("remote error: tls: {}", of_alert(*alert)?),
        Error::InvalidCertificate(error) => {
            format!("tls: failed to verify certificate: {}", of_certificate(error)?)
        }
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon,
        ) => "tls: no cipher suite supported by both client and server".to_owned(),
        Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
            "tls: peer doesn't support any of the certificate's signature algorithms".to_owned()
        }
        Error::General(words) => words.clone(),
        _ => return None,
    })
}

fn of_certificate(error: &CertificateError) -> Option<String> {
    let seconds = |time: &UnixTime| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let refusal = match error {
        CertificateError::BadEncoding => Refusal::Malformed,
        CertificateError::UnhandledCriticalExtension => Refusal::BeyondUs,
        CertificateError::ExpiredContext { time, not_after } => {
            Refusal::Expired { now: seconds(time), end: seconds(not_after) }
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            Refusal::NotYetValid { now: seconds(time), start: seconds(not_before) }
        }
        CertificateError::UnknownIssuer => Refusal::UnknownAuthority,
        CertificateError::InvalidPurpose => Refusal::Purpose,
        CertificateError::Revoked => Refusal::Revoked,
        CertificateError::Other(other) => return Some(other.to_string()),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names = presented.join(", ");
            return Some(format!(
                "x509: certificate is valid for {names}, not {}",
                expected.to_str()
            ));
        }
        _ => return None,
    };
    Some(refusal.to_string())
}

/// Returns an alert's name in Go's crypto/tls.
fn of_alert(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::RecordOverflow => "record overflow",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::MissingExtension => "missing extension",
        AlertDescription::UnsupportedExtension => "unsupported extension",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(error: Error, expected: &str) {
        assert_eq!(words(&io::Error::new(io::ErrorKind::InvalidData, error)), expected);
    }

    #[test]
    fn errors_have_the_words_that_people_search_for() {
        let alert = Error::AlertReceived(AlertDescription::BadCertificate);
        check(alert, "remote error: tls: bad certificate");
        let unknown = Error::from(Refusal::UnknownAuthority);
        let expected =
            "tls: failed to verify certificate: x509: certificate signed by unknown authority";
        check(unknown, expected);
        let far = Error::from(Refusal::TooFar);
        let expected = "tls: failed to verify certificate: x509: too many intermediates for path length constraint";
        check(far, expected);
        let expired = Error::from(Refusal::Expired { now: 1_893_456_000, end: 1_893_455_999 });
        let expected = "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
            current time 2030-01-01T00:00:00Z is after 2029-12-31T23:59:59Z";
        check(expired, expected);
        check(Error::NoCertificatesPresented, "tls: client didn't provide a certificate");
        let reset = io::Error::new(io::ErrorKind::ConnectionReset, "connection reset by peer");
        assert_eq!(words(&reset), "connection reset by peer");
    }
}
