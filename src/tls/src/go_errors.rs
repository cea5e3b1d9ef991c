//! Translates handshake errors to Go's exact messages, which etcd logs and operators search for.

use std::io;

use rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible,
    pki_types::UnixTime,
};

use super::chain::CertError;

/// Returns Go's message for a TLS error, or the error's own message if there is no equivalent.
pub fn go_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return "EOF".to_owned();
    }
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    inner.and_then(tls_message).unwrap_or_else(|| error.to_string())
}

fn tls_message(error: &Error) -> Option<String> {
    Some(match error {
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_name(*alert)?),
        Error::InvalidCertificate(error) => {
            format!("tls: failed to verify certificate: {}", cert_message(error)?)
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
        Error::General(message) => message.clone(),
        _ => return None,
    })
}

fn cert_message(error: &CertificateError) -> Option<String> {
    let seconds = |time: &UnixTime| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let err = match error {
        CertificateError::BadEncoding => CertError::Malformed,
        CertificateError::UnhandledCriticalExtension => CertError::CriticalExtension,
        CertificateError::ExpiredContext { time, not_after } => {
            CertError::Expired { now: seconds(time), end: seconds(not_after) }
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            CertError::NotYetValid { now: seconds(time), start: seconds(not_before) }
        }
        CertificateError::UnknownIssuer => CertError::UnknownAuthority,
        CertificateError::InvalidPurpose => CertError::KeyUsage,
        CertificateError::Revoked => CertError::Revoked,
        CertificateError::Other(other) => return Some(other.to_string()),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names = presented.join(", ");
            let host = expected.to_str();
            return Some(format!("x509: certificate is valid for {names}, not {host}"));
        }
        _ => return None,
    };
    Some(err.to_string())
}

/// Returns an alert's name in Go's crypto/tls.
fn alert_name(alert: AlertDescription) -> Option<&'static str> {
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
        assert_eq!(go_error(&io::Error::new(io::ErrorKind::InvalidData, error)), expected);
    }

    #[test]
    fn messages_match_go() {
        let alert = Error::AlertReceived(AlertDescription::BadCertificate);
        check(alert, "remote error: tls: bad certificate");
        let unknown = Error::from(CertError::UnknownAuthority);
        let expected =
            "tls: failed to verify certificate: x509: certificate signed by unknown authority";
        check(unknown, expected);
        let too_long = Error::from(CertError::PathTooLong);
        let expected = "tls: failed to verify certificate: x509: too many intermediates for path length constraint";
        check(too_long, expected);
        let expired = Error::from(CertError::Expired { now: 1_893_456_000, end: 1_893_455_999 });
        let expected = "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
            current time 2030-01-01T00:00:00Z is after 2029-12-31T23:59:59Z";
        check(expired, expected);
        check(Error::NoCertificatesPresented, "tls: client didn't provide a certificate");
        let reset = io::Error::new(io::ErrorKind::ConnectionReset, "connection reset by peer");
        assert_eq!(go_error(&reset), "connection reset by peer");
    }
}
