//! The rules of SPIFFE for IDs, for X.509-SVIDs, and for the CAs of a trust domain.

use x509_parser::certificate::X509Certificate;

const PREFIX: &str = "spiffe://";

/// Returns whether `uri` has the scheme `spiffe`, in any case.
pub(super) fn has_scheme(uri: &str) -> bool {
    uri.split_once(':').is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("spiffe"))
}

/// Returns the trust domain of `uri` in lower case, or `None` for another kind of URI.
pub(super) fn trust_domain(uri: &str) -> Option<String> {
    uri.to_ascii_lowercase().strip_prefix(PREFIX)?.split('/').next().map(str::to_owned)
}

/// Checks that `certificate`, whose URI is `id`, may identify a workload.
///
/// # Errors
/// Returns the violated rule: section 2 of the SPIFFE ID standard, or 4.3 and 5.2 of X.509-SVID.
pub(super) fn check_leaf(id: &str, certificate: &X509Certificate<'_>) -> Result<(), &'static str> {
    let rest = id.strip_prefix(PREFIX).ok_or("it does not start with spiffe://")?;
    let (domain, path) = rest.split_once('/').ok_or("it has no path")?;
    let is_segment = |text: &str| {
        !["", ".", ".."].contains(&text)
            && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
    };
    let usage = certificate.key_usage().ok().flatten().map(|extension| extension.value);
    if !is_segment(domain) || domain.contains(|c: char| c.is_ascii_uppercase()) {
        Err("its trust domain is invalid")
    } else if !path.split('/').all(is_segment) {
        Err("its path is invalid")
    } else if certificate.is_ca() || usage.is_some_and(|u| u.key_cert_sign() || u.crl_sign()) {
        Err("it is a signing certificate")
    } else if usage.is_some_and(|usage| !usage.digital_signature()) {
        Err("its key usage lacks digitalSignature")
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
        SanType,
    };
    use rustls::pki_types::UnixTime;

    use crate::{
        AllowList, NameSource,
        chain::{Certificate, Purpose, TrustStore},
        identity, provider,
        verifier::Verifier,
    };

    fn params(uri: &str, is_ca: bool) -> CertificateParams {
        let mut params = CertificateParams::default();
        let name = (!uri.is_empty()).then(|| SanType::URI(uri.try_into().unwrap()));
        params.subject_alt_names = Vec::from_iter(name);
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params
    }

    /// Verifies a chain with these URIs, root first, for a client and for a server.
    fn is_accepted(uris: &[&str], name_source: NameSource, allowed: AllowList) -> [bool; 2] {
        let (mut chain, mut issuer) = (Vec::new(), None::<Issuer<'_, KeyPair>>);
        for (i, uri) in uris.iter().enumerate() {
            let (mut params, key) = (params(uri, i + 1 < uris.len()), KeyPair::generate().unwrap());
            params.distinguished_name.push(DnType::CommonName, i.to_string());
            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            chain.insert(0, certificate.unwrap().der().clone());
            issuer = Some(Issuer::new(params, key));
        }
        let roots = vec![Certificate::parse(&chain.pop().unwrap()).unwrap()];
        let mut verifier =
            Verifier::new(TrustStore { roots, crls: Vec::new() }, allowed, &provider());
        verifier.name_source = name_source;
        [Purpose::Client, Purpose::Server].map(|purpose| {
            verifier.verify(&chain[0], &chain[1..], purpose, UnixTime::now()).is_ok()
        })
    }

    #[test]
    fn ca_is_bound_to_its_trust_domain_wherever_uris_count() {
        for (uris, expected) in [
            (&["spiffe://a.org", "spiffe://a.org/x"][..], true),
            (&["", "spiffe://a.org/x"], true),
            (&["https://b.org", "spiffe://a.org/x"], true),
            (&["", "spiffe://a.org", "spiffe://a.org/x"], true),
            (&["spiffe://b.org", "spiffe://a.org/x"], false),
            (&["spiffe://org", "spiffe://a.org/x"], false),
            (&["spiffe://b.org", "https://a.org/x"], false),
            (&["spiffe://b.org", "spiffe://a.org", "spiffe://a.org/x"], false),
            (&["", "spiffe://b.org", "spiffe://a.org/x"], false),
        ] {
            let by_uri = AllowList::Uris(vec!["spiffe://a.org".parse().unwrap()]);
            assert_eq!(
                is_accepted(uris, NameSource::CommonName, by_uri),
                [expected; 2],
                "{uris:?}"
            );
            assert_eq!(is_accepted(uris, NameSource::Uri, AllowList::All), [expected; 2]);
            assert_eq!(is_accepted(uris, NameSource::CommonName, AllowList::All), [true; 2]);
        }
    }

    #[test]
    fn rejects_invalid_svids_and_uris_without_a_scheme() {
        let key = KeyPair::generate().unwrap();
        let is_valid =
            |p: CertificateParams| identity::uri(p.self_signed(&key).unwrap().der()).is_ok();
        for uri in ["spiffe://a.org/ns/A_b-1.c", "https://a.org", "urn:uuid:1"] {
            assert!(is_valid(params(uri, false)), "{uri}");
        }
        for rest in ["a.org", "a.org/", "a.org/x/../y", "a.org/x?y", "A.org/x", "a.org:1/x", "/x"] {
            assert!(!is_valid(params(&format!("spiffe://{rest}"), false)), "{rest}");
        }
        for uri in ["root", "//a.org/x:y", ":x", "SPIFFE://a.org/x", "spiffe:x"] {
            assert!(!is_valid(params(uri, false)), "{uri}");
        }
        assert!(!is_valid(params("spiffe://a.org/x", true)));
        use KeyUsagePurpose::{CrlSign, DigitalSignature, KeyAgreement, KeyCertSign};
        for usage in
            [&[DigitalSignature, KeyCertSign][..], &[DigitalSignature, CrlSign], &[KeyAgreement]]
        {
            let mut params = params("spiffe://a.org/x", false);
            params.key_usages.extend(usage);
            assert!(!is_valid(params), "{usage:?}");
        }
    }
}
