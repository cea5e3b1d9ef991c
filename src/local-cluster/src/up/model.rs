//! Parser for the aks-engine API model of a cluster with etcd in Cosmos DB, extended with a
//! database account.

use serde_json::{Map, Value, json};

use super::account::{Account, ConsistencyPolicy, Level, Location};
use crate::wan::matrix::location_name;

/// Account fields that are Orrery extensions to ARM.
const READ_ONLY_LOCATIONS: &str = "readOnlyLocations";
const WITNESS_LOCATION: &str = "witnessLocation";
const THROUGHPUT: &str = "throughput";

/// Fields and their expected parent paths. Ignoring a misplaced one would silently create a
/// different cluster.
const FIELD_PATHS: &[(&str, &str)] = &[
    ("databaseAccount", "properties"),
    ("locations", "properties.databaseAccount"),
    ("consistencyPolicy", "properties.databaseAccount"),
    ("enableAutomaticFailover", "properties.databaseAccount"),
    (READ_ONLY_LOCATIONS, "properties.databaseAccount"),
    (WITNESS_LOCATION, "properties.databaseAccount"),
    ("defaultConsistencyLevel", "properties.databaseAccount.consistencyPolicy"),
    ("maxStalenessPrefix", "properties.databaseAccount.consistencyPolicy"),
    ("maxIntervalInSeconds", "properties.databaseAccount.consistencyPolicy"),
];

type Object = Map<String, Value>;

/// A parsed API model file.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ApiModel {
    pub(super) dns_prefix: Option<String>,
    /// The write region.
    pub(super) location: Option<String>,
    /// `masterProfile.count`: the number of API servers, not of members.
    pub(super) api_servers: Option<u64>,
    pub(super) account: Option<Account>,
    /// One line for each ignored field and each applied default.
    pub(super) warnings: Vec<String>,
    /// The complete JSON document.
    pub(super) document: Value,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("line {line}, column {column}: not valid JSON: {reason}{hint}")]
    Syntax { line: usize, column: usize, reason: String, hint: &'static str },
    #[error("{path}: expected {expected}, found {found}")]
    Type { path: String, expected: &'static str, found: String },
    #[error("{path} is missing")]
    Missing { path: String },
    #[error("{path} is misplaced: expected at {expected}")]
    Misplaced { path: String, expected: String },
    #[error("{path} is {found}, but only {expected} is supported")]
    Unsupported { path: &'static str, found: String, expected: &'static str },
    #[error(
        "masterProfile.cosmosEtcd is not true: such a cluster runs etcd on its masters, so there \
         is nothing to start"
    )]
    NotCosmos,
}

impl ApiModel {
    pub(super) fn parse(text: &str) -> Result<ApiModel, Error> {
        let document = serde_json::from_str(text).map_err(|error| syntax_error(&error, text))?;
        orrery_cli::rate_limit::check_duplicates(text)
            .map_err(|error| syntax_error(&error, text))?;
        let document = without_nulls(document);
        check_paths(&document, "")?;
        let mut reader = Reader { warnings: Vec::new() };
        let top = object(&document, "the file")?;
        let version = get_str(top, "", "apiVersion")?.unwrap_or_default();
        if version != "vlabs" {
            let found = format!("{version:?}");
            return Err(Error::Unsupported { path: "apiVersion", found, expected: "\"vlabs\"" });
        }
        reader.warn_unknown(top, "", &["apiVersion", "properties", "location"]);
        let properties = required(top, "", "properties")?;
        let properties = object(properties, "properties")?;
        if properties.contains_key("location") {
            let path = "properties.location".to_owned();
            return Err(Error::Misplaced { path, expected: "location".to_owned() });
        }
        let known =
            ["orchestratorProfile", "masterProfile", "databaseAccount", "agentPoolProfiles"];
        reader.warn_unknown(properties, "", &known);
        reader.orchestrator(properties)?;
        let (dns_prefix, api_servers) = reader.master(properties)?;
        let account = match properties.get("databaseAccount") {
            None => None,
            Some(block) => Some(reader.account(object(block, "databaseAccount")?)?),
        };
        let location = get_str(top, "", "location")?.filter(|location| !location.is_empty());
        let location = location.map(location_name);
        let warnings = reader.warnings;
        Ok(ApiModel { dns_prefix, location, api_servers, account, warnings, document })
    }

    /// Returns the rate limits, in the format of `orrery rate-limit`.
    pub(super) fn throughput(&self) -> Option<&Value> {
        self.document["properties"]["databaseAccount"].get(THROUGHPUT)
    }

    /// Returns the model used when no file is given.
    pub(super) fn empty() -> ApiModel {
        let document = json!({
            "apiVersion": "vlabs",
            "properties": {
                "orchestratorProfile": { "orchestratorType": "Kubernetes" },
                "masterProfile": { "cosmosEtcd": true },
            },
        });
        ApiModel { document, ..ApiModel::default() }
    }

    /// Returns the document with all defaults filled in.
    pub(super) fn with_defaults(
        &self,
        dns_prefix: &str,
        api_servers: u64,
        account: &Account,
    ) -> Value {
        let mut document = self.document.clone();
        document["location"] = account.locations[0].location_name.clone().into();
        document["properties"]["masterProfile"]["dnsPrefix"] = dns_prefix.into();
        document["properties"]["masterProfile"]["count"] = api_servers.into();
        document["properties"]["databaseAccount"] = json!(account);
        if let Some(throughput) = self.throughput() {
            document["properties"]["databaseAccount"][THROUGHPUT] = throughput.clone();
        }
        document
    }
}

/// Removes `null` fields, which many tools emit for absent values.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(object) => {
            let members = object.into_iter().filter(|(_, value)| !value.is_null());
            members.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}

/// Rejects account fields that are misplaced or have the wrong case.
fn check_paths(value: &Value, path: &str) -> Result<(), Error> {
    match value {
        Value::Object(object) => object.iter().try_for_each(|(key, value)| {
            match FIELD_PATHS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)) {
                Some((name, parent)) if name != key || *parent != path => {
                    Err(Error::Misplaced { path: join(path, key), expected: join(parent, name) })
                }
                Some(_) | None => check_paths(value, &join(path, key)),
            }
        }),
        Value::Array(items) => items.iter().try_for_each(|item| check_paths(item, path)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

fn syntax_error(error: &serde_json::Error, text: &str) -> Error {
    let reason = error.to_string();
    let reason = reason.split(" at line ").next().unwrap_or_default().to_owned();
    // The listing in the aks-engine article, which users copy, is truncated.
    let hint = match text.trim_start().starts_with('{') {
        true => "",
        false => " (expected an opening brace; lines are missing)",
    };
    Error::Syntax { line: error.line(), column: error.column(), reason, hint }
}

/// Reads an API model and collects warnings.
struct Reader {
    warnings: Vec<String>,
}

impl Reader {
    /// Adds a warning for each field that is not in `known`.
    fn warn_unknown(&mut self, object: &Object, path: &str, known: &[&str]) {
        for name in object.keys().filter(|name| !known.contains(&name.as_str())) {
            let path = join(path, name);
            self.warnings.push(format!("apimodel: {path} is ignored"));
        }
    }

    fn orchestrator(&mut self, properties: &Object) -> Result<(), Error> {
        let Some(profile) = properties.get("orchestratorProfile") else { return Ok(()) };
        let path = "orchestratorProfile";
        let profile = object(profile, path)?;
        match get_str(profile, path, "orchestratorType")? {
            None | Some("Kubernetes") => {}
            Some(other) => {
                let path = "orchestratorProfile.orchestratorType";
                let found = format!("{other:?}");
                return Err(Error::Unsupported { path, found, expected: "\"Kubernetes\"" });
            }
        }
        self.warn_unknown(profile, path, &["orchestratorType"]);
        Ok(())
    }

    fn master(&mut self, properties: &Object) -> Result<(Option<String>, Option<u64>), Error> {
        let path = "masterProfile";
        let profile = object(required(properties, "", path)?, path)?;
        match profile.get("cosmosEtcd") {
            Some(Value::Bool(true)) => {}
            None | Some(Value::Bool(false)) => return Err(Error::NotCosmos),
            Some(other) => return Err(type_error(&join(path, "cosmosEtcd"), "true", other)),
        }
        let count = get_u64(profile, path, "count")?;
        if count == Some(0) {
            return Err(type_error(&join(path, "count"), "1 or more", &profile["count"]));
        }
        let prefix = get_str(profile, path, "dnsPrefix")?.filter(|prefix| !prefix.is_empty());
        self.warn_unknown(profile, path, &["cosmosEtcd", "count", "dnsPrefix"]);
        Ok((prefix.map(str::to_owned), count))
    }

    fn account(&mut self, block: &Object) -> Result<Account, Error> {
        let path = "databaseAccount";
        let known = [
            "locations",
            "consistencyPolicy",
            "enableAutomaticFailover",
            READ_ONLY_LOCATIONS,
            WITNESS_LOCATION,
            THROUGHPUT,
        ];
        self.warn_unknown(block, path, &known);
        let list = required(block, path, "locations")?;
        let list_path = join(path, "locations");
        let Value::Array(list) = list else { return Err(type_error(&list_path, "a list", list)) };
        let mut locations = Vec::new();
        for (i, location) in list.iter().enumerate() {
            let path = format!("{list_path}[{i}]");
            let location = object(location, &path)?;
            self.warn_unknown(location, &path, &["locationName", "failoverPriority"]);
            let missing = |name: &str| Error::Missing { path: join(&path, name) };
            let name = get_str(location, &path, "locationName")?;
            let name = location_name(name.ok_or_else(|| missing("locationName"))?);
            let priority = location.get("failoverPriority");
            let priority = priority.ok_or_else(|| missing("failoverPriority"))?;
            let number = priority.as_u64().and_then(|number| u32::try_from(number).ok());
            let invalid =
                || type_error(&join(&path, "failoverPriority"), "a whole number", priority);
            let failover_priority = number.ok_or_else(invalid)?;
            locations.push(Location { location_name: name, failover_priority });
        }
        locations.sort_by_key(|location| location.failover_priority);
        let enable_automatic_failover = match block.get("enableAutomaticFailover") {
            Some(Value::Bool(choice)) => *choice,
            None => {
                let text =
                    "apimodel: missing databaseAccount.enableAutomaticFailover will use true";
                self.warnings.push(text.to_owned());
                true
            }
            Some(other) => {
                let path = join(path, "enableAutomaticFailover");
                return Err(type_error(&path, "true or false", other));
            }
        };
        let consistency_policy = self.consistency(block)?;
        let witness = get_str(block, path, WITNESS_LOCATION)?;
        Ok(Account {
            locations,
            consistency_policy,
            enable_automatic_failover,
            read_only_locations: get_names(block, path, READ_ONLY_LOCATIONS)?,
            witness_location: witness.map(location_name),
        })
    }

    fn consistency(&mut self, block: &Object) -> Result<ConsistencyPolicy, Error> {
        let path = "databaseAccount.consistencyPolicy";
        let Some(policy) = block.get("consistencyPolicy") else {
            return Ok(ConsistencyPolicy::STRONG);
        };
        let policy = object(policy, path)?;
        let level = required(policy, path, "defaultConsistencyLevel")?;
        let parsed = level.as_str().and_then(Level::parse);
        let level = parsed.ok_or_else(|| {
            let expected = "Strong, BoundedStaleness, Session, ConsistentPrefix or Eventual";
            type_error(&join(path, "defaultConsistencyLevel"), expected, level)
        })?;
        let bounds = ["maxStalenessPrefix", "maxIntervalInSeconds"];
        let mut fields = vec!["defaultConsistencyLevel"];
        if level == Level::BoundedStaleness {
            fields.extend(bounds);
        }
        self.warn_unknown(policy, path, &fields);
        let bound = |name: &str| match level {
            Level::BoundedStaleness => get_u64(policy, path, name),
            Level::Strong | Level::Session | Level::ConsistentPrefix | Level::Eventual => Ok(None),
        };
        Ok(ConsistencyPolicy {
            default_consistency_level: level,
            max_staleness_prefix: bound(bounds[0])?,
            max_interval_in_seconds: bound(bounds[1])?,
        })
    }
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

fn type_error(path: &str, expected: &'static str, found: &Value) -> Error {
    let found = match found {
        Value::Object(_) => "an object".to_owned(),
        Value::Array(_) => "a list".to_owned(),
        other => other.to_string(),
    };
    Error::Type { path: path.to_owned(), expected, found }
}

pub(super) fn object<'a>(value: &'a Value, path: &str) -> Result<&'a Object, Error> {
    value.as_object().ok_or_else(|| type_error(path, "an object", value))
}

fn required<'a>(object: &'a Object, path: &str, name: &str) -> Result<&'a Value, Error> {
    object.get(name).ok_or_else(|| Error::Missing { path: join(path, name) })
}

pub(super) fn get_str<'a>(
    object: &'a Object,
    path: &str,
    name: &str,
) -> Result<Option<&'a str>, Error> {
    let Some(value) = object.get(name) else { return Ok(None) };
    value.as_str().map(Some).ok_or_else(|| type_error(&join(path, name), "a string", value))
}

/// Reads a list of region names.
fn get_names(object: &Object, path: &str, name: &str) -> Result<Vec<String>, Error> {
    let Some(value) = object.get(name) else { return Ok(Vec::new()) };
    let list = value.as_array().map(|list| list.iter().map(Value::as_str));
    let names = list.and_then(|list| list.collect::<Option<Vec<&str>>>());
    let names = names.ok_or_else(|| type_error(&join(path, name), "a list of strings", value))?;
    Ok(names.into_iter().map(location_name).collect())
}

pub(super) fn get_u64(object: &Object, path: &str, name: &str) -> Result<Option<u64>, Error> {
    let Some(value) = object.get(name) else { return Ok(None) };
    value.as_u64().map(Some).ok_or_else(|| type_error(&join(path, name), "a whole number", value))
}

#[cfg(test)]
mod tests;
