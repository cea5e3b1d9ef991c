//! `orrery status` and `orrery support-bundle` against real members. `up/status.rs` has the faults
//! of `orrery chaos`.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
    time::{Duration, Instant, SystemTime},
};

use etcd_client::Permission;
use serde_json::Value;

use crate::cluster::listed::Listed;
use orrery_testkit::{
    disk::Disk,
    machine::{announce, skip},
    members::{Cluster, Setup},
    peers,
    wait::{expect, until},
};

fn orrery(arguments: &[&str]) -> Output {
    Command::new(orrery_testkit::orrery()).args(arguments).env_clear().output().unwrap()
}

/// Waits until `orrery status` exits with `code` and shows all of `expected` on one screen.
async fn shows(flags: &[&str], code: i32, expected: &[&str]) -> String {
    until("the status", async || {
        let output = orrery(&[&["status"], flags].concat());
        let screen = String::from_utf8(output.stdout).unwrap();
        assert!(screen.lines().count() <= 24, "{screen}");
        let text = screen.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_expected =
            output.status.code() == Some(code) && expected.iter().all(|x| text.contains(x));
        if is_expected {
            Ok(screen)
        } else {
            Err(screen + &String::from_utf8_lossy(&output.stderr))
        }
    })
    .await
}

/// Like [`shows`], right after a fault, and reports how long that took.
async fn names(fault: &str, flags: &[&str], code: i32, expected: &[&str]) {
    let start = Instant::now();
    shows(flags, code, expected).await;
    announce(&format!("{fault}: named after {:.1?}", start.elapsed()));
}

/// The first member is the only endpoint, so the others must be found through it.
async fn follows_a_cluster_down_to_one_member(mut cluster: Cluster, release: &str, removal: &str) {
    let flags = ["--endpoints", &cluster.endpoint(0)];
    let screen = shows(&flags, 0, &["Cluster is healthy. 1 more member may fail.", "leader"]).await;
    assert_eq!(screen.matches(release).count(), 3, "{screen}");
    cluster.kill(&[2]);
    shows(&flags, 1, &["No further member may fail", "m2: not running", removal]).await;
    cluster.pause(&[1]);
    names(
        "lost quorum",
        &flags,
        2,
        &["The quorum is lost: 1 of 3", "m1: no response", "m2: not running"],
    )
    .await;
    until("the status as JSON", async || {
        let json = orrery(&["status", flags[0], flags[1], "-w", "json"]).stdout;
        let json: Value = serde_json::from_slice(&json).unwrap();
        let code = &json["findings"][0]["code"];
        expect(json["verdict"] == "not-serving" && code == "no-quorum", &json)
    })
    .await;
    cluster.kill(&[0, 1]);
    shows(&flags, 2, &["No member responds", "connection refused"]).await;
}

#[tokio::test]
async fn works_without_a_quorum() {
    let cluster = Cluster::start(3).await;
    follows_a_cluster_down_to_one_member(
        cluster,
        env!("CARGO_PKG_VERSION"),
        "`orrery members set m0,m1`",
    )
    .await;
}

#[tokio::test]
async fn works_with_etcd() {
    let Some(binary) = peers::etcd() else { return skip("status of etcd: no etcd") };
    let mut setup = Setup::new(3);
    setup.binary = binary;
    follows_a_cluster_down_to_one_member(setup.start().await, "etcd 3.", "`etcdctl member remove ")
        .await;
}

#[tokio::test]
async fn shows_why_members_wait() {
    let mut listed = Listed::prepare(2, 2);
    listed.spawn(&[0]);
    let expected = "cannot bootstrap until all listed members are empty: m1 does not respond";
    shows(&["--endpoints", &listed.cluster.endpoint(0)], 2, &[expected]).await;
}

#[tokio::test]
async fn names_a_full_disk() {
    let mut setup = Setup::new(1);
    let disk = match Disk::create_mib(setup.data_dirs[0].parent().unwrap(), "disk", 512) {
        Ok(disk) => disk,
        Err(error) => return skip(&format!("status of a full disk: {error}")),
    };
    setup.data_dirs[0] = disk.path().join("data");
    let mut cluster = setup.start().await;
    let flags = ["--endpoints", &cluster.endpoint(0)];
    shows(&flags, 0, &[]).await;
    let space = nix::sys::statvfs::statvfs(disk.path()).unwrap();
    let bytes = space.blocks_available() * space.fragment_size() - (30 << 20);
    let file = disk.path().join("other").display().to_string();
    orrery_testkit::tool::run("fallocate", &["--length", &bytes.to_string(), &file]).unwrap();
    names(
        "full disk",
        &flags,
        2,
        &["active NOSPACE alarm", "Free space on its disk", "The disk of m0 is full"],
    )
    .await;
    cluster.kill(&[0]);
    drop(disk);
}

/// Replaces `NAME.crt` with a certificate that expires `days` from now.
fn reissue(dir: &Path, name: &str, ca: &str, days: i32) {
    let key = |name| {
        rcgen::KeyPair::from_pem(&fs::read_to_string(dir.join(format!("{name}.key"))).unwrap())
    };
    let mut issuer = rcgen::CertificateParams::default();
    issuer.distinguished_name = rcgen::DistinguishedName::new();
    let ca_pem = fs::read(dir.join(format!("{ca}.crt"))).unwrap();
    let ca_der =
        <rustls::pki_types::CertificateDer as rustls::pki_types::pem::PemObject>::from_pem_slice(
            &ca_pem,
        );
    let ca_name = orrery_tls::x509::subject_name(&ca_der.unwrap()).unwrap();
    issuer.distinguished_name.push(rcgen::DnType::CommonName, ca_name);
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let month = Duration::from_hours(24 * 30);
    params.not_after = (SystemTime::now() - month + month / 30 * (30 + days).unsigned_abs()).into();
    let issuer = rcgen::Issuer::new(issuer, key(ca).unwrap());
    let certificate = params.signed_by(&key(name).unwrap(), &issuer).unwrap();
    fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
}

#[tokio::test]
async fn names_expiring_and_expired_certificates() {
    let setup = Setup::secure(3);
    let dir = setup.certificates().unwrap();
    let cluster = setup.start().await;
    let file = |flag, name| format!("--{flag}={}", dir.join(name).display());
    let files =
        [file("cacert", "ca.crt"), file("cert", "etcdclient.crt"), file("key", "etcdclient.key")];
    let flags = ["--endpoints", &cluster.endpoint(0), &files[0], &files[1], &files[2]];
    shows(&flags, 0, &[" d "]).await;
    shows(&flags[..2], 2, &["TLS fails"]).await;
    shows(&flags[..3], 2, &["TLS fails", "CertificateRequired"]).await;
    reissue(&dir, "server", "ca", 6);
    shows(&flags, 1, &["The certificate in --cert-file of m0, m1, m2 expires in "]).await;
    reissue(&dir, "peer", "peer-ca", -3);
    shows(&flags, 1, &["--peer-cert-file of m0, m1, m2 expired 3 days ago"]).await;
    reissue(&dir, "etcdclient", "ca", -3);
    shows(&flags, 2, &["--cert of this command expired 3 days ago"]).await;
    reissue(&dir, "etcdclient", "ca", 300);
    reissue(&dir, "server", "ca", -3);
    names(
        "expired certificate",
        &flags,
        2,
        &["a certificate has expired", "`orrery certs --renew"],
    )
    .await;
    let missing = orrery(&["status", flags[0], flags[1], "--cacert=/nowhere"]);
    assert_eq!(missing.status.code(), Some(3), "{missing:?}");
}

#[tokio::test]
async fn bundle_has_no_secret_and_needs_no_quorum() {
    let mut listed = Listed::prepare(3, 3);
    listed.set_backup_flags(&["--bcrypt-cost=4", "--warning-unary-request-duration=1ns"]);
    listed.cluster.restart(&[0, 1, 2]).await.unwrap();
    let mut client = listed.cluster.client(0).await;
    client.put("planted-key", "planted-value", None).await.unwrap();
    client.role_add("reader").await.unwrap();
    client.role_grant_permission("reader", Permission::read("planted-key")).await.unwrap();
    for (user, role) in [("root", "root"), ("ann", "reader")] {
        client.user_add(user, "planted-password", None).await.unwrap();
        client.user_grant_role(user, role).await.unwrap();
    }
    client.auth_enable().await.unwrap();
    let endpoint = listed.cluster.endpoint(0);
    let with = |user| ["--endpoints", &*endpoint, "--user", user];
    shows(&with("root:planted-password"), 0, &["Backup: revision 2"]).await;
    let limited = shows(&with("ann:planted-password"), 1, &["API 3.", "not checked"]).await;
    assert!(!limited.contains("Backup"), "{limited}");
    let denied = orrery(&[&["status"], &with("root:wrong")[..]].concat());
    assert_eq!(denied.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&denied.stderr).contains("access is denied"), "{denied:?}");

    listed.cluster.kill(&[1, 2]);
    shows(&with("root:planted-password"), 2, &["The quorum is lost", "`orrery recover`"]).await;
    let file = listed.path("bundle.tar.gz").display().to_string();
    let write = || {
        orrery(
            &[&["support-bundle", &file], &with("root:planted-password")[..], &["--timeout=30s"]]
                .concat(),
        )
    };
    assert!(write().status.success());
    let contents = || {
        orrery_testkit::tool::run("tar", &["--extract", "--to-stdout", "--file", &file]).unwrap()
    };
    let text = contents();
    for part in ["The quorum is lost", "etcd_server_has_leader", "backup-key-file"] {
        assert!(text.contains(part), "{part}");
    }
    assert!(!text.contains("planted") && !text.contains("0123456789abcdef"));
    assert!(!write().status.success() && contents() == text, "an existing file was replaced");
}
