//! `orrery certs`: generates a client CA, a peer CA, and certificates for members and clients.

#[cfg(test)]
mod tests;

use std::{
    ffi::OsString,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, SystemTime},
};

use anyhow::{Context, anyhow, ensure};
use chrono::{DateTime, NaiveDate, Utc};
use clap::Parser;

use orrery_cli::{Invocation, parse};
use orrery_input::small_file;
use orrery_tls::{
    CLIENT_CA_FILE, CaSet, CertPair, CertificateAuthority, PEER_CA_FILE, Usage, covers_hosts, x509,
};

const DEFAULT_YEARS: u32 = 10;
const YEARS_MAX: u32 = 100;

/// `--renew` needs CAs that are valid for this long. `orrery status` warns of a shorter time.
const RENEWAL_MIN: Duration = Duration::from_hours(21 * 24);

const REPLACE_CA_PAGE: &str = "docs/operate/change-tls.md#replace-a-ca";

/// Generate CAs and TLS certificates for members and clients.
///
/// Writes ca, peer-ca, server, peer and etcdclient, each as .crt and .key. Existing certificates
/// that are valid for the given hosts are kept. Start members with client-ca.crt as
/// --trusted-ca-file and peer-ca.crt as --peer-trusted-ca-file.
#[derive(Debug, Parser)]
#[command(name = "orrery certs")]
pub(super) struct Arguments {
    /// Output directory; created if it does not exist.
    #[arg(long, value_name = "DIR", visible_alias = "dir")]
    out: PathBuf,

    /// Host names and IP addresses of the members, used as SANs. A reissued certificate also keeps
    /// its current ones.
    #[arg(long = "host", value_name = "NAME", num_args = 1.., value_delimiter = ',')]
    #[arg(required_unless_present = "renew")]
    hosts: Vec<String>,

    /// Validity of the certificates, in years. They expire with their CA at the latest [default:
    /// that of the existing ones, or 10].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(YEARS_MAX)))]
    years: Option<u32>,

    /// If the existing ca.crt also signs peer certificates, create a separate peer CA and reissue
    /// the peer certificate.
    #[arg(long)]
    separate_peer_ca: bool,

    /// Reissue the three certificates even if they are valid, for their current hosts and those of
    /// --host. Needs the CAs and their keys in the directory.
    #[arg(long, conflicts_with = "separate_peer_ca")]
    renew: bool,
}

/// One of the three certificates.
struct Leaf<'a> {
    name: &'static str,
    usage: Usage,
    ca: &'a CertificateAuthority,
    path: PathBuf,
}

const SHARED_CA: &str = "warning: one CA signs for peers and clients, so a client's certificate \
                         can act as a member; see --separate-peer-ca";

impl Leaf<'_> {
    /// Returns the common name and the hosts of the existing certificate.
    fn names(&self) -> Option<(String, Vec<String>)> {
        x509::names(&small_file::read_pem(&self.path).ok()?)
    }

    /// Returns whether the certificate is to be issued. Fails if the members might reject the new
    /// one, because it would have another CA or common name, or if it would soon expire.
    fn is_needed(&self, args: &Arguments, cas: &CaSet) -> anyhow::Result<bool> {
        let Leaf { name, ca, path, .. } = self;
        // The user has added their own peer CA, but the peer certificate is still from the client
        // CA.
        let is_moving = *name == "peer" && !cas.is_shared() && signed_by_client_ca(&args.out, name);
        let changes_ca = !args.renew && (ca.is_new() || is_moving);
        let hosts = if self.usage == Usage::Client { &[] } else { args.hosts.as_slice() };
        let is_current = path.with_extension("key").exists() && covers_hosts(path, hosts);
        if is_current && !args.renew && !changes_ca && !ca.has_wrong_issuer(path) {
            return Ok(false);
        }
        let common_name = self.names().map(|(common_name, _)| common_name);
        if args.renew {
            ensure!(path.exists(), "--renew needs {}", path.display());
            let is_own = common_name.as_deref() == Some(name);
            ensure!(is_own, "{name}.crt is not from this command; renew it at its issuer");
        }
        ensure!(
            changes_ca || common_name.is_none() || ca.has_issued(path),
            "{name}.crt is from another CA; reissue it there, remove it, or finish {REPLACE_CA_PAGE}"
        );
        ensure!(
            ca.is_valid(),
            "the CA of {name}.crt has expired or is not yet valid; follow {REPLACE_CA_PAGE}"
        );
        ensure!(
            !args.renew || ca.expiry() > SystemTime::now() + RENEWAL_MIN,
            "the CA of {name}.crt expires on {}, and so would a renewed certificate; follow \
             {REPLACE_CA_PAGE}",
            date(ca.expiry())
        );
        Ok(true)
    }

    /// Issues the certificate for its current hosts and `added`.
    fn issue(&self, out: &Path, added: &[String]) -> anyhow::Result<()> {
        let Leaf { name, usage, ca, .. } = *self;
        let mut hosts = [self.names().unwrap_or_default().1, added.to_vec()].concat();
        hosts.sort();
        hosts.dedup();
        // Clients are identified by common name, so they need no SANs.
        ca.issue(out, name, if usage == Usage::Client { &[] } else { &hosts }, usage)?;
        if ca.shortens_certificates() {
            let end = date(ca.expiry());
            eprintln!("warning: {name}.crt expires with its CA on {end}; see {REPLACE_CA_PAGE}");
        }
        Ok(())
    }
}

/// Runs the command. `args` must start with `certs`.
pub(crate) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args = match parse(args).map_err(|err| anyhow!("certs: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    let issued = generate(&args).context("certs")?;
    Ok(orrery_cli::succeed(&format!("{issued} certificates issued in {}\n", args.out.display())))
}

/// Issues the missing or outdated certificates and returns their number, excluding CAs. Checks all
/// of them first, because running members load each new file at once.
fn generate(args: &Arguments) -> anyhow::Result<usize> {
    let (out, cas) = (&args.out, open_cas(args)?);
    if cas.is_shared() {
        eprintln!("{SHARED_CA}");
    }
    let mut needed = Vec::new();
    for (name, usage, ca) in [
        ("server", Usage::Both, cas.clients()),
        ("peer", Usage::Both, cas.peers()),
        ("etcdclient", Usage::Client, cas.clients()),
    ] {
        let leaf = Leaf { name, usage, ca, path: out.join(format!("{name}.crt")) };
        if leaf.is_needed(args, &cas)? {
            needed.push(leaf);
        }
    }
    needed.iter().try_for_each(|leaf| leaf.issue(out, &args.hosts))?;
    Ok(needed.len())
}

/// Opens the CAs, and creates missing ones unless the certificates are to be renewed.
fn open_cas(args: &Arguments) -> anyhow::Result<CaSet> {
    let (out, years) = (&args.out, args.years.unwrap_or(DEFAULT_YEARS));
    let cas = if args.renew {
        for path in ["ca.key", "ca.crt"].map(|name| out.join(name)) {
            small_file::read_pem(&path)
                .with_context(|| format!("--renew needs {}", path.display()))?;
        }
        CaSet::open(out, years)?
    } else {
        let created = DirBuilder::new().recursive(true).mode(0o755).create(out);
        created.with_context(|| format!("--out {}", out.display()))?;
        CaSet::open_or_create(out, years, args.separate_peer_ca)?
    };
    let current = cas.clients().issued_years(&out.join("server.crt"));
    Ok(cas.issuing_for(args.years.or(current).unwrap_or(years).min(YEARS_MAX)))
}

fn signed_by_client_ca(out: &Path, name: &str) -> bool {
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    let pair = CertPair { cert: file("crt"), key: file("key") };
    let signed_by = |ca| pair.verify(&out.join(ca), Usage::Both).is_ok();
    signed_by(CLIENT_CA_FILE) && !signed_by(PEER_CA_FILE)
}

fn date(time: SystemTime) -> NaiveDate {
    DateTime::<Utc>::from(time).date_naive()
}
