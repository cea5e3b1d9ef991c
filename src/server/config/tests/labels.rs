//! Tests of `--region`, `--zone` and `--role`.

use super::*;
use crate::membership::Role;

#[test]
fn a_member_says_where_it_stands() {
    let labels = |region: &str, zone: &str| Labels {
        region: region.into(),
        zone: zone.into(),
        ..Labels::default()
    };
    assert_eq!(config("").labels, labels("", ""));
    assert_eq!(config("--region eastus").labels, labels("eastus", ""));
    assert_eq!(config("--region=eastus --zone=1").labels, labels("eastus", "1"));
    refuses("--zone=1", "--zone=1 requires --region");
    let words = r#"invalid value "EastUS" for flag -region: expected 1 to 63 of a-z, 0-9 and -"#;
    refuses("--region=EastUS", words);
}

#[test]
fn a_member_says_what_it_is_for() {
    let role = |flags: &str| config(flags).labels.role();
    assert_eq!([role(""), role("--role voter")], [Role::Voter; 2]);
    assert_eq!([role("--role=read"), role("--role=witness")], [Role::Read, Role::Witness]);
    let words = r#"invalid value "leader" for flag -role: expected voter, read or witness"#;
    refuses("--role=leader", words);
    let words = "--force-new-cluster with --role=witness: a witness holds no keys to recover";
    refuses("--role=witness --force-new-cluster", words);
    let words = "--force-new-cluster with --role=read: the only member of a cluster must vote; omit --role";
    refuses("--role=read --force-new-cluster", words);
    let founds = |flags: &str| {
        let config = config(flags);
        let founded = config.founding.check_role(config.labels.role(), &config.discovery);
        founded.map_err(|refused| refused.to_string())
    };
    assert_eq!(founds("--role=voter"), Ok(()));
    assert_eq!(founds("--role=read --initial-cluster-state=existing"), Ok(()));
    let words = "--role=read: initial members must vote; add this member with `etcdctl member \
         add --learner` and start it with --initial-cluster-state=existing";
    assert_eq!(founds("--role=read"), Err(words.to_owned()));
    let words =
        "--role=witness: a witness holds no keys, and --initial-cluster has no other member";
    assert_eq!(founds("--role=witness"), Err(words.to_owned()));
    let others = "--name=a --initial-cluster=a=http://a:1,b=http://b:1";
    assert_eq!(founds(&format!("--role=witness {others}")), Ok(()));
    assert_eq!(founds("--role=witness --discovery-srv=example.com"), Ok(()));
}
