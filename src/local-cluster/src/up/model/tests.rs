//! Tests for parsing real-world API models and for the errors on invalid ones.

use super::*;

const ARTICLE: &str = include_str!("../../../../../tests/fixtures/api-model/article.json");
const BROKEN: &str = include_str!("../../../../../tests/fixtures/api-model/broken.json");

#[test]
fn parses_aks_engine_example() {
    let model = ApiModel::parse(ARTICLE).unwrap();
    assert_eq!((model.dns_prefix, model.api_servers, model.account), (None, Some(1), None));
    let ignored = ["linuxProfile", "orchestratorProfile.kubernetesConfig", "masterProfile.vmSize"];
    let expected = ignored.map(|path| format!("apimodel: {path} is ignored"));
    assert_eq!(model.warnings, expected);
}

#[test]
fn parses_arm_account() {
    let text = r#"{"apiVersion": "vlabs", "properties": {
        "masterProfile": {"count": 3, "dnsPrefix": "p", "cosmosEtcd": true},
        "databaseAccount": {
            "locations": [
                {"locationName": "West Europe", "failoverPriority": 1, "isZoneRedundant": true},
                {"locationName": "eastus", "failoverPriority": 0}],
            "consistencyPolicy": {"defaultConsistencyLevel": "BoundedStaleness",
                "maxStalenessPrefix": 100, "maxIntervalInSeconds": 5},
            "enableAutomaticFailover": false,
            "readOnlyLocations": ["Brazil South"],
            "witnessLocation": "UK South",
            "capabilities": [{"name": "EnableEtcd"}]}}}"#;
    let model = ApiModel::parse(text).unwrap();
    let account = model.account.as_ref().unwrap();
    assert_eq!(account.write_regions(), ["eastus", "westeurope"]);
    assert_eq!(account.read_only_locations, ["brazilsouth"]);
    assert_eq!(account.witness_location.as_deref(), Some("uksouth"));
    assert!(!account.enable_automatic_failover);
    assert_eq!(account.consistency_policy.max_staleness_prefix, Some(100));
    assert_eq!((model.dns_prefix.as_deref(), model.api_servers), (Some("p"), Some(3)));
    let ignored = ["databaseAccount.capabilities", "databaseAccount.locations[0].isZoneRedundant"];
    let expected = ignored.map(|path| format!("apimodel: {path} is ignored"));
    assert_eq!(model.warnings, expected);
    let json = model.with_defaults("p", 3, account).to_string();
    let reparsed = ApiModel::parse(&json).unwrap();
    assert_eq!(reparsed.account.as_ref(), Some(account));
    assert_eq!(reparsed.location.as_deref(), Some("eastus"));
}

#[test]
fn treats_null_as_absent() {
    let text = r#"{"apiVersion": "vlabs", "location": null, "databaseAccount": null, "properties": {
        "masterProfile": {"cosmosEtcd": true, "dnsPrefix": null, "count": null},
        "databaseAccount": {"locations": [{"locationName": "eastus", "failoverPriority": 0}],
            "consistencyPolicy": null, "enableAutomaticFailover": null,
            "readOnlyLocations": null, "witnessLocation": null}}}"#;
    let model = ApiModel::parse(text).unwrap();
    assert_eq!(model.account, Some(Account::from_regions(&["eastus".to_owned()])));
    assert_eq!((model.dns_prefix, model.location, model.api_servers), (None, None, None));
}

/// Ignoring a misplaced account would create a different cluster than requested.
#[test]
fn rejects_misplaced_account_fields() {
    #[track_caller]
    fn check(top: &str, properties: &str, path: &str, expected: &str) {
        let text = format!(
            r#"{{"apiVersion":"vlabs"{top},
                "properties":{{"masterProfile":{{"cosmosEtcd":true}}{properties}}}}}"#
        );
        let error = ApiModel::parse(&text).unwrap_err().to_string();
        assert_eq!(error, format!("{path} is misplaced: expected at {expected}"));
    }
    let list = r#""locations":[{"locationName":"eastus","failoverPriority":0}]"#;
    let account = format!(r#","databaseAccount":{{{list}}}"#);
    check(&account, "", "databaseAccount", "properties.databaseAccount");
    let other = account.replace("databaseAccount", "DatabaseAccount");
    check("", &other, "properties.DatabaseAccount", "properties.databaseAccount");
    let deep = format!(r#","linuxProfile":{{"x":[{{{}}}]}}"#, &account[1..]);
    let path = "properties.linuxProfile.x.databaseAccount";
    check("", &deep, path, "properties.databaseAccount");
    let locations = "properties.databaseAccount.locations";
    check("", &format!(",{list}"), "properties.locations", locations);
    // ARM's own nesting.
    let inner = format!(r#","databaseAccount":{{"properties":{{{list}}}}}"#);
    check("", &inner, "properties.databaseAccount.properties.locations", locations);
    let witness = r#","witnessLocation":"uksouth""#;
    check(witness, "", "witnessLocation", "properties.databaseAccount.witnessLocation");
    let level = format!(r#","databaseAccount":{{{list},"defaultConsistencyLevel":"Session"}}"#);
    check(
        "",
        &level,
        "properties.databaseAccount.defaultConsistencyLevel",
        "properties.databaseAccount.consistencyPolicy.defaultConsistencyLevel",
    );
    check("", r#","location":"eastus""#, "properties.location", "location");
}

#[test]
fn errors_include_field_path() {
    #[track_caller]
    fn check(text: &str, expected: &str) {
        assert_eq!(ApiModel::parse(text).unwrap_err().to_string(), expected);
    }
    let lines = "line 1, column 14: not valid JSON: trailing characters (expected an opening \
         brace; lines are missing)";
    check(BROKEN, lines);
    let open = "line 1, column 21: not valid JSON: EOF while parsing an object";
    check(r#"{"apiVersion":"vlabs""#, open);
    check("[]", "the file: expected an object, found a list");
    check("{}", "apiVersion is \"\", but only \"vlabs\" is supported");
    check(r#"{"apiVersion":"vlabs"}"#, "properties is missing");
    let properties =
        |fields: &str| format!(r#"{{"apiVersion":"vlabs","properties":{{{fields}}}}}"#);
    check(&properties(""), "masterProfile is missing");
    let not_cosmos = Error::NotCosmos.to_string();
    check(&properties(r#""masterProfile":{}"#), &not_cosmos);
    check(&properties(r#""masterProfile":{"cosmosEtcd":false}"#), &not_cosmos);
    check(
        &properties(r#""masterProfile":{"cosmosEtcd":"yes"}"#),
        "masterProfile.cosmosEtcd: expected true, found \"yes\"",
    );
    check(
        &properties(r#""masterProfile":{"cosmosEtcd":true,"count":"1"}"#),
        "masterProfile.count: expected a whole number, found \"1\"",
    );
    check(
        &properties(r#""orchestratorProfile":{"orchestratorType":"Swarm"}"#),
        "orchestratorProfile.orchestratorType is \"Swarm\", but only \"Kubernetes\" is supported",
    );
    let account = |fields: &str| {
        let master = r#""masterProfile":{"cosmosEtcd":true}"#;
        properties(&format!(r#"{master},"databaseAccount":{{{fields}}}"#))
    };
    check(&account(""), "databaseAccount.locations is missing");
    check(&account(r#""locations":null"#), "databaseAccount.locations is missing");
    check(
        &account(r#""locations":[{"locationName":"eastus"}]"#),
        "databaseAccount.locations[0].failoverPriority is missing",
    );
    check(
        &account(r#""locations":[],"readOnlyLocations":[7]"#),
        "databaseAccount.readOnlyLocations: expected a list of strings, found a list",
    );
    check(
        &account(r#""locations":[],"consistencyPolicy":{"defaultConsistencyLevel":"Weak"}"#),
        "databaseAccount.consistencyPolicy.defaultConsistencyLevel: expected Strong, \
         BoundedStaleness, Session, ConsistentPrefix or Eventual, found \"Weak\"",
    );
}
