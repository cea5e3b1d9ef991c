//! `orrery certs`: generates a client CA, a peer CA, and certificates for members and clients.

use std::{
    ffi::OsString,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, anyhow, ensure};
use clap::Parser;

use base::small_file;
use base::tls::{
    CLIENT_CA_FILE, CaSet, CertPair, PEER_CA_FILE, Usage, covers_hosts, have_common_ca, x509,
};
use base::tool::{Invocation, parse};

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

    /// Host names and IP addresses of the members, used as SANs.
    #[arg(long = "host", value_name = "NAME", num_args = 1.., value_delimiter = ',')]
    #[arg(required_unless_present = "renew")]
    hosts: Vec<String>,

    /// Validity of the certificates, in years.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    years: u32,

    /// If the existing ca.crt also signs peer certificates, create a separate peer CA and reissue
    /// the peer certificate.
    #[arg(long)]
    separate_peer_ca: bool,

    /// Reissue the three certificates even if they are valid, for their current hosts and those of
    /// --host. Needs the CAs and their keys in the directory.
    #[arg(long, conflicts_with = "separate_peer_ca")]
    renew: bool,
}

const SHARED_CA: &str = "warning: one CA signs for peers and clients, so a client's certificate \
                         can join the cluster as a voter; see --separate-peer-ca";

/// Runs the command. `args` must start with `certs`.
pub(crate) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args = match parse(args).map_err(|err| anyhow!("certs: {}", err.message))? {
        Invocation::Print(text) => return Ok(base::tool::print(&text)),
        Invocation::Run(args) => args,
    };
    let issued = generate(&args).context("certs")?;
    Ok(base::tool::print(&format!("{issued} certificates issued in {}\n", args.out.display())))
}

/// Issues the missing or outdated certificates and returns their number, excluding CAs.
fn generate(args: &Arguments) -> anyhow::Result<usize> {
    let out = &args.out;
    let all_hosts = if args.renew { hosts_to_renew(args)? } else { args.hosts.clone() };
    let created = DirBuilder::new().recursive(true).mode(0o755).create(out);
    created.with_context(|| format!("--out {}", out.display()))?;
    let cas = match args.renew {
        true => cas_to_renew_with(args)?,
        false => CaSet::open_or_create(out, args.years, args.separate_peer_ca)?,
    };
    if cas.is_shared() {
        eprintln!("{SHARED_CA}");
    }
    let mut issued = 0;
    for (name, usage, ca) in [
        ("server", Usage::Both, cas.clients()),
        ("peer", Usage::Both, cas.peers()),
        ("etcdclient", Usage::Client, cas.clients()),
    ] {
        // Clients are identified by common name, so they need no SANs.
        let hosts = if usage == Usage::Client { &[] } else { all_hosts.as_slice() };
        let bad_issuer = ca.has_wrong_issuer(&out.join(format!("{name}.crt")));
        // The user has added their own peer CA, but the peer certificate is still from the client
        // CA.
        let wrong_ca = name == "peer" && !cas.is_shared() && signed_by_client_ca(out, name);
        if args.renew || ca.is_new() || bad_issuer || wrong_ca || !is_current(out, name, hosts) {
            ca.issue(out, name, hosts, usage)?;
            issued += 1;
        }
    }
    Ok(issued)
}

/// Returns the hosts of the existing certificates and of `--host`. Fails if the members might
/// reject the renewed certificates, because these would have another CA or common name.
fn hosts_to_renew(args: &Arguments) -> anyhow::Result<Vec<String>> {
    let read = |name: &str| {
        let path = args.out.join(name);
        small_file::read_pem(&path).with_context(|| format!("--renew needs {}", path.display()))
    };
    read("ca.key")?;
    read("ca.crt")?;
    // With both files, `ca.crt` has two CAs, and the second one signs for the peers.
    let [client_ca, peer_ca] = [CLIENT_CA_FILE, PEER_CA_FILE].map(|name| args.out.join(name));
    if peer_ca.exists() && client_ca.exists() && !have_common_ca(&client_ca, &peer_ca) {
        read("peer-ca.key")?;
    }
    let mut hosts = args.hosts.clone();
    for name in ["server", "peer", "etcdclient"] {
        let names = x509::names(&read(&format!("{name}.crt"))?);
        let own = names.filter(|(common_name, _)| common_name == name);
        let context = || format!("{name}.crt is not from this command; renew it at its issuer");
        hosts.extend(own.with_context(context)?.1);
    }
    hosts.sort();
    hosts.dedup();
    Ok(hosts)
}

/// Opens the CAs. Fails if one has expired, or is being replaced.
fn cas_to_renew_with(args: &Arguments) -> anyhow::Result<CaSet> {
    const PAGE: &str = "docs/operate/change-tls.md#replace-a-ca";
    let cas = CaSet::open(&args.out, args.years)?;
    for (name, ca) in [
        ("server.crt", cas.clients()),
        ("peer.crt", cas.peers()),
        ("etcdclient.crt", cas.clients()),
    ] {
        ensure!(
            ca.has_issued(&args.out.join(name)),
            "{name} is from another CA; renew it there, or finish {PAGE}"
        );
        ensure!(ca.is_valid(), "the CA of {name} has expired or is not yet valid; follow {PAGE}");
    }
    Ok(cas)
}

fn signed_by_client_ca(out: &Path, name: &str) -> bool {
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    let pair = CertPair { cert: file("crt"), key: file("key") };
    let signed_by = |ca| pair.verify(&out.join(ca), Usage::Both).is_ok();
    signed_by(CLIENT_CA_FILE) && !signed_by(PEER_CA_FILE)
}

fn is_current(out: &Path, name: &str, hosts: &[String]) -> bool {
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    file("key").exists() && covers_hosts(&file("crt"), hosts)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use base::tls::{
        AllowList, CertificateAuthority, FlagNames, Protocol, ServerTls, TlsInfo, Trust,
    };

    fn arguments(out: &Path, hosts: &[&str]) -> Arguments {
        let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
        Arguments { out: out.to_owned(), hosts, years: 1, separate_peer_ca: false, renew: false }
    }

    #[test]
    fn reissues_only_when_needed() {
        let dir = TempDir::new().unwrap();
        let out = dir.path().join("certs");
        let read = |name: &str| std::fs::read_to_string(out.join(name)).unwrap();
        assert_eq!(generate(&arguments(&out, &["m1", "127.0.0.1"])).unwrap(), 3);
        let (ca, client) = (read("ca.crt"), read("etcdclient.crt"));
        assert_eq!(generate(&arguments(&out, &["127.0.0.1"])).unwrap(), 0);
        assert_eq!(generate(&arguments(&out, &["m1", "m4"])).unwrap(), 2);
        assert_eq!((read("ca.crt"), read("etcdclient.crt")), (ca, client));
        std::fs::remove_file(out.join("etcdclient.key")).unwrap();
        assert_eq!(generate(&arguments(&out, &["m1"])).unwrap(), 1);
        assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 2);
        assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 0);
        std::fs::remove_file(out.join("ca.crt")).unwrap();
        std::fs::remove_file(out.join("ca.key")).unwrap();
        assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 2);
    }

    #[test]
    fn renewal_keeps_the_hosts_and_needs_the_cas() {
        let dir = TempDir::new().unwrap();
        let (out, hosts) = (dir.path(), ["*.m.local", "127.0.0.1", "::1"]);
        let renew = Arguments { renew: true, ..arguments(out, &[]) };
        assert!(generate(&renew).is_err());
        generate(&arguments(out, &hosts)).unwrap();
        assert_eq!(generate(&renew).unwrap(), 3);
        assert_eq!(generate(&arguments(out, &hosts)).unwrap(), 0);
        assert_eq!(trusted(out), ["server peer etcdclient", "server etcdclient", "peer"]);
        std::fs::remove_file(out.join("peer-ca.key")).unwrap();
        assert!(generate(&renew).unwrap_err().to_string().ends_with("peer-ca.key"));
    }

    #[test]
    fn renewal_keeps_trust_issuer_and_access_while_a_ca_is_replaced() {
        use std::{fs, os::unix::fs::PermissionsExt};

        let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
        let [old, new] = dirs.each_ref().map(TempDir::path);
        for dir in [old, new] {
            generate(&arguments(dir, &["m1"])).unwrap();
        }
        for name in ["ca.crt", CLIENT_CA_FILE, PEER_CA_FILE] {
            let both = [old, new].map(|dir| fs::read(dir.join(name)).unwrap()).concat();
            fs::write(old.join(name), both).unwrap();
        }
        fs::set_permissions(old.join("peer.key"), fs::Permissions::from_mode(0o640)).unwrap();
        let renew = Arguments { renew: true, ..arguments(old, &[]) };
        for args in [&renew, &arguments(old, &["m1"])] {
            generate(args).unwrap();
            assert_eq!(trusted(old), ["server peer etcdclient", "server etcdclient", "peer"]);
        }
        assert_eq!(old.join("peer.key").metadata().unwrap().permissions().mode() & 0o777, 0o640);
        fs::copy(new.join("peer.crt"), old.join("peer.crt")).unwrap();
        assert!(generate(&renew).unwrap_err().to_string().starts_with("peer.crt is from another"));
    }

    /// Returns the certificates that each of `ca.crt`, `client-ca.crt` and `peer-ca.crt` verifies.
    fn trusted(out: &Path) -> [String; 3] {
        ["ca.crt", CLIENT_CA_FILE, PEER_CA_FILE].map(|ca| {
            let is_trusted = |name: &&str| {
                let [cert, key] = ["crt", "key"].map(|ext| out.join(format!("{name}.{ext}")));
                CertPair { cert, key }.verify(&out.join(ca), Usage::Client).is_ok()
            };
            let names = ["server", "peer", "etcdclient"].into_iter().filter(is_trusted);
            names.collect::<Vec<_>>().join(" ")
        })
    }

    #[test]
    fn separates_peer_and_client_trust() {
        let dir = TempDir::new().unwrap();
        for _ in 0..2 {
            generate(&arguments(dir.path(), &["m1"])).unwrap();
            let expected = ["server peer etcdclient", "server etcdclient", "peer"];
            assert_eq!(trusted(dir.path()), expected);
        }
    }

    #[test]
    fn existing_ca_signs_peers_until_separated() {
        let dir = TempDir::new().unwrap();
        let out = dir.path();
        let ca = CertificateAuthority::open_or_create(out, 1).unwrap();
        ca.issue(out, "peer", &["m1".to_owned()], Usage::Both).unwrap();
        assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 2);
        assert_eq!(trusted(out), ["server peer etcdclient"; 3]);

        let separate = Arguments { separate_peer_ca: true, ..arguments(out, &["m1"]) };
        assert_eq!([generate(&separate).unwrap(), generate(&separate).unwrap()], [1, 0]);
        assert_eq!(trusted(out), ["server etcdclient", "server etcdclient", "peer"]);
        assert_eq!(std::fs::read_to_string(out.join("ca.crt")).unwrap(), ca.certificate());
    }

    /// Earlier releases wrote a wrong issuer name when the user supplied the CA.
    #[test]
    fn reissues_certificates_with_wrong_issuer_name() {
        let dir = TempDir::new().unwrap();
        let out = dir.path();
        generate(&arguments(out, &["m1"])).unwrap();
        let key = std::fs::read_to_string(out.join("ca.key")).unwrap();
        let key = rcgen::KeyPair::from_pem(&key).unwrap();
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), key);
        let params = rcgen::CertificateParams::new(["m1".to_owned()]).unwrap();
        let server = rcgen::KeyPair::generate().unwrap();
        let misnamed = params.signed_by(&server, &issuer).unwrap();
        std::fs::write(out.join("server.crt"), misnamed.pem()).unwrap();
        assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 1);
        // A certificate signed by another CA belongs to the user and is kept.
        let foreign = params.self_signed(&server).unwrap();
        std::fs::write(out.join("server.crt"), foreign.pem()).unwrap();
        assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 0);
    }

    #[test]
    fn server_certificate_loads() {
        let dir = TempDir::new().unwrap();
        let out = dir.path();
        generate(&arguments(out, &["m1"])).unwrap();
        let files = TlsInfo {
            server: CertPair { cert: out.join("server.crt"), key: out.join("server.key") },
            client: None,
            trust: Trust::File(out.join("ca.crt")),
            client_cert_auth: true,
            crl: None,
            allowed: AllowList::All,
            name_source: base::tls::NameSource::CommonName,
            check_address: false,
            protocol: Protocol::default(),
            flags: FlagNames::CLIENTS,
        };
        ServerTls::load(&files, &[]).unwrap();
    }

    #[test]
    fn usage_errors_are_one_line() {
        let run = |arguments: &[&str]| {
            let error = run(arguments.iter().map(OsString::from).collect()).unwrap_err();
            format!("{error:#}")
        };
        let expected = "certs: the following required arguments were not provided: --out <DIR>";
        assert_eq!(run(&["certs", "--host", "m1"]), expected);
        assert_eq!(run(&["certs", "--no"]), "certs: unknown flag: --no");
    }
}
