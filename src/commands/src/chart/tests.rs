//! Tests the decisions of the setup job. `tests/helm` runs it against Kubernetes.

use serde_json::{Value, json};

use super::{
    api::{Secret, Secrets},
    check::{Change, claim_template, kept_secrets},
    installed::{Claim, Installed},
    plan::{Ca, Leaf, Plan},
    settings::Settings,
    setup::{missing_secrets, reject},
};

/// Returns the settings of an encrypted cluster, with further `--FLAG`s and `VOLUME=SECRET,...`s.
fn settings(changes: &str) -> Settings {
    Settings::of(&stateful_set(changes), "existing")
}

fn stateful_set(changes: &str) -> Value {
    let words = format!(
        "--initial-advertise-peer-urls=https://a --peer-cert-allowed-cn=peer \
         --encryption-key-file=/key peer=a encryption-key=a backup-key=a {changes}"
    );
    let (command, volumes): (Vec<_>, Vec<_>) =
        words.split_whitespace().partition(|word| word.starts_with('-'));
    let volumes = Value::from_iter(volumes.into_iter().map(|volume| {
        let (name, secrets) = volume.split_once('=').unwrap();
        let sources = secrets.split_terminator(',').map(|s| json!({ "secret": { "name": s } }));
        json!({ "name": name, "projected": { "sources": Value::from_iter(sources) } })
    }));
    let env = json!([{ "name": "ETCD_BACKUP_TO", "value": "s3://a" }]);
    let pod = json!({ "containers": [{ "command": command, "env": env }], "volumes": volumes });
    json!({ "metadata": { "name": "o" }, "spec": { "template": { "spec": pod } } })
}

fn secrets(contents: &[(&str, &str)]) -> Secrets {
    let secret = |text: &str| Secret::new(&[("key", text.as_bytes()), ("ca.crt", text.as_bytes())]);
    contents.iter().map(|(name, text)| ((*name).to_owned(), secret(text))).collect()
}

fn plan(host: &str) -> Plan {
    let leaf = |name: &str, hosts| Leaf { secret: name.into(), common_name: name.into(), hosts };
    let certificates = vec![leaf("server", vec![host.into()]), leaf("client", Vec::new())];
    let cas = vec![Ca { secret: "ca".into(), certificates }];
    Plan { cas, keys: [("a".into(), "key".into())].into(), days: 1, ..Plan::default() }
}

#[test]
fn rejects_exactly_the_changes_that_lock_members_out() {
    let secrets = &secrets(&[("a", "A"), ("copy", "A\n"), ("b", "B"), ("both", "B\r\nA")]);
    let plain = "--encryption-key-file= encryption-key=";
    for (old, new, cause) in [
        ("", "", None),
        ("", "--initial-advertise-peer-urls=http://a", Some("tls.enabled")),
        ("", "--initial-advertise-peer-urls=https://b", Some("clusterDomain")),
        ("", "--peer-cert-allowed-cn=other", Some("peerCommonNames")),
        ("", "--peer-cert-allowed-cn=other,peer peer=both", None),
        ("", "peer=b", Some("tls.peerSecret")),
        ("", plain, Some("encryption.with=none")),
        (plain, "", None),
        (plain, "encryption-key=mistyped", Some("mistyped does not exist")),
        ("--encrypt-with=none", plain, None),
        ("", "encryption-key=both backup-key=copy", None),
        ("", "encryption-key=b", Some("encryption.keySecret")),
        ("encryption-key=unreadable", "", Some("encryption.keySecret")),
        ("--encryption-kms=x", "", Some("master key at x")),
        ("--encryption-kms=x", "--encryption-kms=y,x", None),
        ("--encryption-kms=x --encrypt-with=key-file", "", None),
        ("", "backup-key=b", Some("otherKeySecrets")),
        ("", "backup-key=b,a", None),
        ("", "backup-key=b --backup-to=s3://b", None),
    ] {
        let change = Change { old: &settings(old), new: &settings(new), secrets };
        let found = change.objections(&Plan::default()).join("\n");
        assert!(cause.map_or(found.is_empty(), |c| found.contains(c)), "{old} to {new}: {found}");
    }
}

#[test]
fn reports_lost_keys_and_cas_and_unused_kept_keys() {
    let change = Change { old: &settings(""), new: &settings(""), secrets: &Secrets::new() };
    let found = change.objections(&plan("m")).join("\n");
    assert!(
        found.contains("Secret a is in use") && found.contains("Secret ca is in use"),
        "{found}"
    );

    let kept = secrets(&[("o-encryption-key", "A")]);
    assert!(kept_secrets(&settings(""), &kept).is_empty());
    assert_eq!(kept_secrets(&settings("encryption-key="), &kept).len(), 1);
}

#[test]
fn creates_keys_and_cas_only_once() {
    let apply = |secrets: &mut Secrets, host| {
        let writes = missing_secrets(&plan(host), secrets).map_err(|error| error.to_string())?;
        secrets.extend(writes.clone());
        Ok::<_, String>(Vec::from_iter(writes.into_iter().map(|(name, _)| name)).join(" "))
    };
    let (mut secrets, mut others) = (Secrets::new(), Secrets::new());
    assert_eq!(apply(&mut secrets, "m").unwrap(), "ca server client a");
    assert_eq!(apply(&mut secrets, "m").unwrap(), "");
    assert_eq!(apply(&mut secrets, "::1").unwrap(), "server");
    secrets.remove("client");
    assert_eq!(apply(&mut secrets, "::1").unwrap(), "client");
    secrets.remove("ca");
    assert_eq!(apply(&mut secrets, "::1").unwrap(), "");
    assert!(apply(&mut secrets, "m").unwrap_err().contains("it is missing"));
    apply(&mut others, "m").unwrap();
    assert_ne!(secrets["a"].get("key"), others["a"].get("key"));
    secrets.extend(others.remove_entry("ca"));
    assert!(apply(&mut secrets, "m").unwrap_err().contains("do not trust it"));
}

#[test]
fn a_code_accepts_only_its_own_objections() {
    let objections = ["one".to_owned(), "two".to_owned()];
    let error = reject(&objections[..1], "").unwrap_err().to_string();
    let code = error.rsplit_once('=').unwrap().1;
    assert!(reject(&objections[..1], code).is_ok() && reject(&[], code).is_ok());
    assert!(reject(&objections, code).is_err());
}

#[test]
fn compares_claim_sizes_by_value() {
    let set = |size: &str| {
        let claim = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
        json!({ "spec": { "volumeClaimTemplates": [claim] } })
    };
    assert_eq!(claim_template(&set("1536Mi"), &set("1.5Gi")), None);
    assert!(claim_template(&set("8Gi"), &set("8G")).is_some());
}

/// Returns a namespace with three claims of the StatefulSet `name`.
fn with_claims(name: &str, release: &str) -> Installed {
    let claim = |i| json!({ "metadata": { "name": format!("data-{name}-{i}"), "labels": { "of": release } } });
    let plan = Plan { labels: json!({ "of": "this" }), ..Plan::default() };
    let claims = (0..3).filter_map(|i| Claim::of(&claim(i), &plan)).collect();
    Installed { secrets: Secrets::new(), stateful_set: None, claims }
}

#[test]
fn claims_without_a_record_prevent_renaming_and_new_keys() {
    let plan = Plan { labels: json!({ "of": "this" }), ..plan("m") };
    let check = |name, release| {
        with_claims(name, release).objections(&plan, &settings("")).unwrap().concat()
    };
    assert!(check("store", "this").contains("the volumes of store, and o would start empty"));
    assert!(check("o", "this").contains("may need the Secret a"));
    assert_eq!([check("store", "other"), check("o", "other")], ["", ""]);
}

#[test]
fn stopped_cluster_cannot_shrink() {
    let (plan, mut installed) = (Plan::default(), with_claims("o", ""));
    let scaled = |replicas| Settings { replicas, ..settings("") };
    for replicas in [3, 0, 0] {
        let record = installed.record(&plan, &scaled(replicas)).unwrap();
        installed.secrets.insert(plan.record.clone(), record);
    }
    let objections =
        [0, 1, 3, 5].map(|count| installed.objections(&plan, &scaled(count)).unwrap().len());
    assert_eq!(objections, [0, 1, 0, 0]);
}

#[test]
fn serving_members_count_although_the_record_is_stale() {
    let (plan, mut installed) = (Plan::default(), with_claims("o", ""));
    let plain = settings("--encryption-key-file= encryption-key=");
    installed.secrets.insert(plan.record.clone(), installed.record(&plan, &plain).unwrap());
    let mut encrypted = stateful_set("");
    encrypted["metadata"]["annotations"] = json!({ "orrery/settings": "" });
    for (ready, objections) in [(2, 0), (3, 1)] {
        encrypted["status"] =
            json!({ "replicas": 3, "updatedReplicas": 1, "readyReplicas": ready });
        installed.stateful_set = Some(encrypted.clone());
        assert_eq!(installed.objections(&plan, &plain).unwrap().len(), objections);
    }
}

#[test]
fn one_objection_does_not_hide_the_others() {
    let (plan, mut installed) = (Plan::default(), with_claims("o", ""));
    let old = Settings { replicas: 3, ..settings("") };
    installed.secrets.insert(plan.record.clone(), installed.record(&plan, &old).unwrap());
    let changes = "--initial-advertise-peer-urls=https://b --encryption-key-file= encryption-key=";
    let new = Settings { replicas: 1, ..settings(changes) };
    let found = installed.objections(&plan, &new).unwrap().join("\n");
    for cause in ["clusterDomain", "encryption.with=none", "cannot shrink"] {
        assert!(found.contains(cause), "{found}");
    }
}
