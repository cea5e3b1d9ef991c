//! Issues the chart's generated certificates.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{
    api::{Secret, Secrets},
    plan::Ca,
};
use orrery_tls::{CertificateAuthority, Usage, covers_hosts};

/// Returns the Secrets to write, in order: the CA if it is new, and each of its certificates that
/// is missing, has expired or lacks a name.
///
/// # Errors
/// Fails if the CA is invalid, or is missing although it has issued a certificate.
pub(super) fn issue(ca: &Ca, days: u32, secrets: &Secrets) -> Result<Vec<(String, Secret)>> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    let mut needed = Vec::new();
    for leaf in &ca.certificates {
        let path = dir.join("current.crt");
        fs::write(&path, secrets.get(&leaf.secret).map(|s| s.get("tls.crt")).unwrap_or_default())?;
        if !covers_hosts(&path, &leaf.hosts) {
            needed.push(leaf);
        }
    }
    let Some(first) = needed.first() else { return Ok(Vec::new()) };
    let issued =
        Vec::from_iter(ca.certificates.iter().filter_map(|leaf| secrets.get(&leaf.secret)));
    let failure = format!("cannot issue {} with the Secret {}", first.secret, ca.secret);
    match secrets.get(&ca.secret) {
        Some(secret) => {
            fs::write(dir.join("ca.crt"), secret.get("tls.crt"))?;
            fs::write(dir.join("ca.key"), secret.get("tls.key"))?;
        }
        None => ensure!(
            issued.is_empty(),
            "{failure}: it is missing, and a new CA would not be trusted"
        ),
    }
    let validity = Duration::from_hours(24) * days;
    let authority = CertificateAuthority::open_named(dir, "ca", &ca.secret, 2 * validity);
    let authority = authority.context(failure.clone())?.issuing_for(validity);
    let pem = authority.certificate();
    // An operator may have added further CAs to the bundle.
    let bundle = |secret: &Secret| String::from_utf8_lossy(&secret.get("ca.crt")).into_owned();
    let is_trusted = issued.iter().all(|secret| bundle(secret).contains(pem.trim()));
    ensure!(is_trusted, "{failure}: the existing certificates do not trust it");

    let mut writes = Vec::new();
    if authority.is_new() {
        let key = fs::read(dir.join("ca.key"))?;
        let secret = Secret::new(&[("tls.crt", pem.as_bytes()), ("tls.key", &key)]);
        writes.push((ca.secret.clone(), secret));
    }
    for leaf in needed {
        let pair = authority.issue(dir, &leaf.common_name, &leaf.hosts, Usage::Both)?;
        let (cert, key) = (fs::read(pair.cert)?, fs::read(pair.key)?);
        let trusted = secrets
            .get(&leaf.secret)
            .or(issued.first().copied())
            .map_or_else(|| pem.to_owned(), bundle);
        let secret =
            Secret::new(&[("tls.crt", &cert), ("tls.key", &key), ("ca.crt", trusted.as_bytes())]);
        writes.push((leaf.secret.clone(), secret));
    }
    Ok(writes)
}
