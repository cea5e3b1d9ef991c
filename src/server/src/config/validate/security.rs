//! Validation of the client and peer TLS flags.

use crate::config::{Error, Warning, raw::RawConfig};
use orrery_tls::Suites;

/// Flag names for peer or client connections.
pub(crate) struct ListenerFlags {
    pub(crate) listen: &'static str,
    pub(crate) advertise: &'static str,
    auto: &'static str,
    allowed_names: &'static str,
    allowed_hosts: &'static str,
    allowed_uris: &'static str,
    /// Only client certificates name users.
    identity: Option<&'static str>,
    /// Only peers have their source address checked against their certificate.
    skip_address_check: Option<&'static str>,
    pub(crate) tls: orrery_tls::FlagNames,
}

pub(crate) const PEERS: ListenerFlags = ListenerFlags {
    listen: "listen-peer-urls",
    advertise: "initial-advertise-peer-urls",
    auto: "peer-auto-tls",
    allowed_names: "peer-cert-allowed-cn",
    allowed_hosts: "peer-cert-allowed-hostname",
    allowed_uris: "peer-cert-allowed-uri",
    identity: None,
    skip_address_check: Some("peer-skip-client-san-verification"),
    tls: orrery_tls::FlagNames::PEERS,
};

pub(crate) const CLIENTS: ListenerFlags = ListenerFlags {
    listen: "listen-client-urls",
    advertise: "advertise-client-urls",
    auto: "auto-tls",
    allowed_names: "client-cert-allowed-cn",
    allowed_hosts: "client-cert-allowed-hostname",
    allowed_uris: "client-cert-allowed-uri",
    identity: Some("client-cert-identity"),
    skip_address_check: None,
    tls: orrery_tls::FlagNames::CLIENTS,
};

/// Returns whether any flag requests TLS, even incompletely.
pub(crate) fn is_requested(raw: &RawConfig, names: &ListenerFlags) -> bool {
    let is_set = |flag| !raw.text(flag).is_empty();
    is_set(names.tls.cert) || is_set(names.tls.key) || raw.bool(names.auto)
}

/// Returns the source of the certificates. As in etcd, the file flags are ignored if no connection
/// uses TLS.
pub(crate) fn source(
    raw: &RawConfig,
    names: &ListenerFlags,
    is_needed: bool,
    warnings: &mut Vec<Warning>,
) -> Result<orrery_tls::Source, Error> {
    let flags = names.tls;
    let automatic = raw.bool(names.auto);
    let protocol = protocol(raw)?;
    let years = if automatic { validity_years(raw)? } else { 0 };
    if !is_needed {
        return Ok(orrery_tls::Source::None);
    }
    let file = |flag: &str| Some(raw.text(flag)).filter(|path| !path.is_empty()).map(Into::into);
    let text = |flag: &str| raw.text(flag).to_owned();
    let server_pair = match (file(flags.cert), file(flags.key)) {
        (Some(cert), Some(key)) => Some(orrery_tls::CertPair { cert, key }),
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            return Err(Error::PartialKeyPair {
                cert_flag: flags.cert,
                key_flag: flags.key,
                cert: text(flags.cert),
                key: text(flags.key),
            });
        }
    };
    let client_pair = match (file(flags.client_cert), file(flags.client_key)) {
        (Some(cert), Some(key)) => Some(orrery_tls::CertPair { cert, key }),
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            return Err(Error::PartialClientKeyPair {
                cert_flag: flags.client_cert,
                key_flag: flags.client_key,
                cert: text(flags.client_cert),
                key: text(flags.client_key),
            });
        }
    };
    Ok(match server_pair {
        Some(server_pair) => {
            if automatic {
                warnings.push(Warning::AutoTlsUnused(names.auto));
            }
            orrery_tls::Source::Files(Box::new(orrery_tls::TlsInfo {
                server: server_pair,
                client: client_pair,
                trust: file(flags.trusted_ca)
                    .map_or(orrery_tls::Trust::System, orrery_tls::Trust::File),
                client_cert_auth: raw.bool(flags.client_cert_auth),
                crl: file(flags.crl),
                allowed: allowed(raw, names)?,
                name_source: name_source(raw, names),
                check_address: names.skip_address_check.is_some_and(|skip| !raw.bool(skip))
                    && raw.list(names.allowed_uris).is_empty(),
                protocol,
                flags,
            }))
        }
        None if automatic => orrery_tls::Source::Automatic { years, protocol },
        None => orrery_tls::Source::None,
    })
}

/// Rejects the flags about URIs unless certificates are verified. Ignoring them would admit clients
/// that the operator meant to keep out.
pub(crate) fn check_uris(
    raw: &RawConfig,
    names: &ListenerFlags,
    source: &orrery_tls::Source,
) -> Result<(), Error> {
    let has_ca = matches!(source, orrery_tls::Source::Files(f) if matches!(f.trust, orrery_tls::Trust::File(_)));
    let allowed = (!raw.list(names.allowed_uris).is_empty()).then_some(names.allowed_uris);
    let identity =
        names.identity.filter(|_| name_source(raw, names) == orrery_tls::NameSource::Uri);
    match allowed.or(identity) {
        Some(flag) if !has_ca => {
            Err(Error::UriWithoutCa { flag, listen: names.listen, ca: names.tls.trusted_ca })
        }
        _ => Ok(()),
    }
}

fn name_source(raw: &RawConfig, names: &ListenerFlags) -> orrery_tls::NameSource {
    match names.identity.map(|flag| raw.text(flag)) {
        Some("uri") => orrery_tls::NameSource::Uri,
        _ => orrery_tls::NameSource::CommonName,
    }
}

fn validity_years(raw: &RawConfig) -> Result<u32, Error> {
    let flag = "self-signed-cert-validity";
    match u32::try_from(raw.settings().self_signed_cert_validity) {
        // In a config file, etcd treats 0 as unset.
        Ok(0) if raw.file.is_some() => Ok(1),
        Ok(0) => Err(Error::NoValidity),
        Ok(years) if years <= 1_000 => Ok(years),
        Ok(_) | Err(_) => Err(super::out_of_range(raw, flag, "expected at most 1000 years")),
    }
}

fn allowed(raw: &RawConfig, names: &ListenerFlags) -> Result<orrery_tls::AllowList, Error> {
    let by_name = raw.list(names.allowed_names);
    let by_host = raw.list(names.allowed_hosts);
    let flag = names.allowed_uris;
    let by_uri = raw.list(names.allowed_uris);
    if !by_uri.is_empty() {
        let others = [(names.allowed_names, &by_name), (names.allowed_hosts, &by_host)];
        if let Some((other, _)) = others.into_iter().find(|(_, list)| !list.is_empty()) {
            return Err(Error::UriListConflict(flag, other));
        }
        let parse = |value: String| {
            value.parse().map_err(|reason| Error::InvalidUri { flag, value, reason })
        };
        return by_uri
            .into_iter()
            .map(parse)
            .collect::<Result<_, _>>()
            .map(orrery_tls::AllowList::Uris);
    }
    let quoted = |items: &[String]| {
        let items: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
        format!("[{}]", items.join(" "))
    };
    match (by_name.is_empty(), by_host.is_empty()) {
        (true, true) => Ok(orrery_tls::AllowList::All),
        (false, true) => Ok(orrery_tls::AllowList::Names(by_name)),
        (true, false) => Ok(orrery_tls::AllowList::Hosts(by_host)),
        (false, false) => {
            Err(Error::AllowListConflict { names: quoted(&by_name), hosts: quoted(&by_host) })
        }
    }
}

/// Returns the TLS versions and cipher suites, which apply to all connections.
pub(crate) fn protocol(raw: &RawConfig) -> Result<orrery_tls::Protocol, Error> {
    let versions = versions(raw)?;
    let names = raw.list("cipher-suites");
    if versions == orrery_tls::Versions::Only13 && !names.is_empty() {
        return Err(Error::SuitesWithoutTls12);
    }
    let suites = Suites::parse(&names).map_err(Error::UnknownSuite)?;
    Ok(orrery_tls::Protocol { versions, suites })
}

fn versions(raw: &RawConfig) -> Result<orrery_tls::Versions, Error> {
    let min = raw.text("tls-min-version");
    let max = raw.text("tls-max-version");
    for version in [min, max] {
        if !matches!(version, "" | "TLS1.2" | "TLS1.3") {
            return Err(Error::UnknownTlsVersion(version.to_owned()));
        }
    }
    match (min, max) {
        ("TLS1.3", "TLS1.2") => Err(Error::TlsVersions { min: min.into(), max: max.into() }),
        ("TLS1.3", _) => Ok(orrery_tls::Versions::Only13),
        (_, "TLS1.2") => Ok(orrery_tls::Versions::Only12),
        _ => Ok(orrery_tls::Versions::Both),
    }
}
