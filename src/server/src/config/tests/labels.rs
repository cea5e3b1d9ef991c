//! Tests of `--region`, `--zone` and `--role`.

use super::*;
use orrery_tables::membership::Role;

#[test]
fn parses_region_and_zone() {
    let labels = |region: &str, zone: &str| Labels {
        region: region.into(),
        zone: zone.into(),
        ..Labels::default()
    };
    assert_eq!(config("").labels, labels("", ""));
    assert_eq!(config("--region eastus").labels, labels("eastus", ""));
    assert_eq!(config("--region=eastus --zone=1").labels, labels("eastus", "1"));
    rejects("--zone=1", "--zone=1 requires --region");
    let expected = r#"invalid value "EastUS" for flag -region: expected 1 to 63 of a-z, 0-9 and -"#;
    rejects("--region=EastUS", expected);
}

#[test]
fn parses_and_validates_role() {
    let role = |flags: &str| config(flags).labels.role();
    assert_eq!([role(""), role("--role voter")], [Role::Voter; 2]);
    assert_eq!([role("--role=read"), role("--role=witness")], [Role::Read, Role::Witness]);
    let expected = r#"invalid value "leader" for flag -role: expected voter, read or witness"#;
    rejects("--role=leader", expected);
    let expected = "--force-new-cluster with --role=witness: a witness holds no keys to recover";
    rejects("--role=witness --force-new-cluster", expected);
    let expected =
        "--force-new-cluster with --role=read: the only member of a cluster must vote; omit --role";
    rejects("--role=read --force-new-cluster", expected);
    let check = |flags: &str| {
        let config = config(flags);
        let result = config.initial.check_role(config.labels.role(), &config.discovery);
        result.map_err(|err| err.to_string())
    };
    assert_eq!(check("--role=voter"), Ok(()));
    assert_eq!(check("--role=read --initial-cluster-state=existing"), Ok(()));
    let expected = "--role=read: initial members must vote; add this member with `etcdctl member \
         add --learner` and start it with --initial-cluster-state=existing";
    assert_eq!(check("--role=read"), Err(expected.to_owned()));
    let expected =
        "--role=witness: a witness holds no keys, and --initial-cluster has no other member";
    assert_eq!(check("--role=witness"), Err(expected.to_owned()));
    let others = "--name=a --initial-cluster=a=http://a:1,b=http://b:1";
    assert_eq!(check(&format!("--role=witness {others}")), Ok(()));
    assert_eq!(check("--role=witness --discovery-srv=example.com"), Ok(()));
}
