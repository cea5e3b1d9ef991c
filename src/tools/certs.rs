//! `orrery certs`: generates a client CA, a peer CA, and certificates for members and clients.

use std::{
    ffi::OsString,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, anyhow};
use clap::Parser;

use base::tls::{CLIENT_CA_FILE, CaSet, PEER_CA_FILE, Pair, Usage, covers};
use base::tool::{Parsed, parse};

/// Generate CAs and TLS certificates for members and clients.
///
/// Writes ca, peer-ca, server, peer and etcdclient, each as .crt and .key. Existing certificates
/// that are valid for the given hosts are kept. Start members with client-ca.crt as
/// --trusted-ca-file and peer-ca.crt as --peer-trusted-ca-file.
#[derive(Debug, Parser)]
#[command(name = "orrery certs")]
struct Arguments {
    /// Output directory; created if it does not exist.
    #[arg(long, value_name = "DIR", visible_alias = "dir")]
    out: PathBuf,

    /// Host names and IP addresses of the members, used as SANs.
    #[arg(long = "host", value_name = "NAME", num_args = 1.., value_delimiter = ',', required = true)]
    hosts: Vec<String>,

    /// Validity of the certificates, in years.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    years: u32,

    /// If the existing ca.crt also signs peer certificates, create a separate peer CA and reissue
    /// the peer certificate.
    #[arg(long)]
    separate_peer_ca: bool,
}

const SHARED_CA: &str = "warning: one CA signs for peers and clients, so a client's certificate \
                         can join the cluster as a voter; see --separate-peer-ca";

/// Runs the command. `arguments` must start with `certs`.
pub(crate) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let arguments = match parse(arguments).map_err(|it| anyhow!("certs: {}", it.message))? {
        Parsed::Print(text) => return Ok(base::tool::print(&text)),
        Parsed::Run(arguments) => arguments,
    };
    let made = make(&arguments).context("certs")?;
    Ok(base::tool::print(&format!("{} certificates issued in {}\n", made, arguments.out.display())))
}

/// Issues the missing or outdated certificates and returns their number, excluding CAs.
fn make(arguments: &Arguments) -> anyhow::Result<usize> {
    let out = &arguments.out;
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(out)
        .with_context(|| format!("--out {}", out.display()))?;
    let cas = CaSet::open_or_make(out, arguments.years, arguments.separate_peer_ca)?;
    if cas.is_shared() {
        eprintln!("{SHARED_CA}");
    }
    let mut made = 0;
    for (name, usage, authority) in [
        ("server", Usage::Both, cas.clients()),
        ("peer", Usage::Both, cas.peers()),
        ("etcdclient", Usage::Client, cas.clients()),
    ] {
        // Clients are identified by common name, so they need no SANs.
        let hosts = if usage == Usage::Client { &[] } else { arguments.hosts.as_slice() };
        let is_foreign = authority.has_signed_as_another(&out.join(format!("{name}.crt")));
        // The user has added their own peer CA, but the peer certificate is still from the client
        // CA.
        let is_of_clients = name == "peer" && !cas.is_shared() && is_of_client_ca(out, name);
        if authority.is_new() || is_foreign || is_of_clients || !is_there(out, name, hosts) {
            authority.issue(out, name, hosts, usage)?;
            made += 1;
        }
    }
    Ok(made)
}

fn is_of_client_ca(out: &Path, name: &str) -> bool {
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    let pair = Pair { cert: file("crt"), key: file("key") };
    let is_of = |ca| pair.belongs_to(&out.join(ca), Usage::Both).is_ok();
    is_of(CLIENT_CA_FILE) && !is_of(PEER_CA_FILE)
}

fn is_there(out: &Path, name: &str, hosts: &[String]) -> bool {
    let file = |extension: &str| out.join(format!("{name}.{extension}"));
    file("key").exists() && covers(&file("crt"), hosts)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use base::tls::{Allowed, Authority, Files, FlagNames, Protocol, ServerTls, Trust};

    fn arguments(out: &Path, hosts: &[&str]) -> Arguments {
        let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
        Arguments { out: out.to_owned(), hosts, years: 1, separate_peer_ca: false }
    }

    #[test]
    fn certificates_are_made_once_and_again_for_new_hosts() {
        let folder = TempDir::new().unwrap();
        let out = folder.path().join("certs");
        let read = |name: &str| std::fs::read_to_string(out.join(name)).unwrap();
        assert_eq!(make(&arguments(&out, &["m1", "127.0.0.1"])).unwrap(), 3);
        let (authority, client) = (read("ca.crt"), read("etcdclient.crt"));
        assert_eq!(make(&arguments(&out, &["127.0.0.1"])).unwrap(), 0);
        assert_eq!(make(&arguments(&out, &["m1", "m4"])).unwrap(), 2);
        assert_eq!((read("ca.crt"), read("etcdclient.crt")), (authority, client));
        std::fs::remove_file(out.join("etcdclient.key")).unwrap();
        assert_eq!(make(&arguments(&out, &["m1"])).unwrap(), 1);
        assert_eq!(make(&arguments(&out, &["*.m.local"])).unwrap(), 2);
        assert_eq!(make(&arguments(&out, &["*.m.local"])).unwrap(), 0);
        std::fs::remove_file(out.join("ca.crt")).unwrap();
        std::fs::remove_file(out.join("ca.key")).unwrap();
        assert_eq!(make(&arguments(&out, &["*.m.local"])).unwrap(), 2);
    }

    /// Returns the certificates that each of `ca.crt`, `client-ca.crt` and `peer-ca.crt` verifies.
    fn trusted(out: &Path) -> [String; 3] {
        ["ca.crt", CLIENT_CA_FILE, PEER_CA_FILE].map(|ca| {
            let is_trusted = |name: &&str| {
                let [cert, key] = ["crt", "key"].map(|it| out.join(format!("{name}.{it}")));
                Pair { cert, key }.belongs_to(&out.join(ca), Usage::Client).is_ok()
            };
            let names = ["server", "peer", "etcdclient"].into_iter().filter(is_trusted);
            names.collect::<Vec<_>>().join(" ")
        })
    }

    #[test]
    fn peers_do_not_trust_clients_and_the_old_file_name_trusts_all() {
        let folder = TempDir::new().unwrap();
        for _ in 0..2 {
            make(&arguments(folder.path(), &["m1"])).unwrap();
            assert_eq!(
                trusted(folder.path()),
                ["server peer etcdclient", "server etcdclient", "peer"]
            );
        }
    }

    #[test]
    fn an_existing_ca_signs_for_peers_until_they_are_separated() {
        let folder = TempDir::new().unwrap();
        let out = folder.path();
        let ca = Authority::open_or_make(out, 1).unwrap();
        ca.issue(out, "peer", &["m1".to_owned()], Usage::Both).unwrap();
        assert_eq!(make(&arguments(out, &["m1"])).unwrap(), 2);
        assert_eq!(trusted(out), ["server peer etcdclient"; 3]);

        let separate = Arguments { separate_peer_ca: true, ..arguments(out, &["m1"]) };
        assert_eq!([make(&separate).unwrap(), make(&separate).unwrap()], [1, 0]);
        assert_eq!(trusted(out), ["server etcdclient", "server etcdclient", "peer"]);
        assert_eq!(std::fs::read_to_string(out.join("ca.crt")).unwrap(), ca.certificate());
    }

    /// Earlier releases wrote a wrong issuer name when the user supplied the CA.
    #[test]
    fn certificates_that_do_not_have_the_authoritys_name_are_made_again() {
        let folder = TempDir::new().unwrap();
        let out = folder.path();
        make(&arguments(out, &["m1"])).unwrap();
        let key = std::fs::read_to_string(out.join("ca.key")).unwrap();
        let key = rcgen::KeyPair::from_pem(&key).unwrap();
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), key);
        let params = rcgen::CertificateParams::new(["m1".to_owned()]).unwrap();
        let server = rcgen::KeyPair::generate().unwrap();
        let misnamed = params.signed_by(&server, &issuer).unwrap();
        std::fs::write(out.join("server.crt"), misnamed.pem()).unwrap();
        assert_eq!(make(&arguments(out, &["m1"])).unwrap(), 1);
        // A certificate signed by another CA belongs to the user and is kept.
        let foreign = params.self_signed(&server).unwrap();
        std::fs::write(out.join("server.crt"), foreign.pem()).unwrap();
        assert_eq!(make(&arguments(out, &["m1"])).unwrap(), 0);
    }

    #[test]
    fn the_servers_certificate_can_be_served() {
        let folder = TempDir::new().unwrap();
        let out = folder.path();
        make(&arguments(out, &["m1"])).unwrap();
        let files = Files {
            shown: Pair { cert: out.join("server.crt"), key: out.join("server.key") },
            dialling: None,
            trust: Trust::File(out.join("ca.crt")),
            client_cert_auth: true,
            revoked: None,
            allowed: Allowed::All,
            check_address: false,
            protocol: Protocol::default(),
            flags: FlagNames::CLIENTS,
        };
        ServerTls::load(&files, &[]).unwrap();
    }

    #[test]
    fn what_is_missing_is_said_in_one_line() {
        let run = |arguments: &[&str]| {
            let error = run(arguments.iter().map(OsString::from).collect()).unwrap_err();
            format!("{error:#}")
        };
        let words = "certs: the following required arguments were not provided: --out <DIR>";
        assert_eq!(run(&["certs", "--host", "m1"]), words);
        assert_eq!(run(&["certs", "--no"]), "certs: unknown flag: --no");
    }
}
