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
const PLACES: &[(&str, &str)] = &[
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

/// A parsed API model file.
#[derive(Debug, PartialEq)]
pub(super) struct Model {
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
    #[error("line {line}, column {column}: not valid JSON: {why}{hint}")]
    Syntax { line: usize, column: usize, why: String, hint: &'static str },
    #[error("{at}: expected {expected}, found {found}")]
    Type { at: String, expected: &'static str, found: String },
    #[error("{at} is missing")]
    Missing { at: String },
    #[error("{at} is misplaced: expected at {place}")]
    Misplaced { at: String, place: String },
    #[error("{at} is {found}, but only {expected} is supported")]
    Unknown { at: &'static str, found: String, expected: &'static str },
    #[error(
        "masterProfile.cosmosEtcd is not true: such a cluster runs etcd on its masters, so there \
         is nothing to start"
    )]
    NotCosmos,
}

impl Model {
    pub(super) fn parse(text: &str) -> Result<Model, Error> {
        let document: Value = serde_json::from_str(text).map_err(|error| syntax(&error, text))?;
        crate::rate_limit::check_duplicates(text).map_err(|error| syntax(&error, text))?;
        let document = without_nulls(document);
        check_places(&document, "")?;
        let mut reader = Reader { warnings: Vec::new() };
        let top = object(&document, "the file")?;
        let version = text_at(top, "", "apiVersion")?.unwrap_or_default();
        if version != "vlabs" {
            let at = "apiVersion";
            return Err(Error::Unknown {
                at,
                found: format!("{version:?}"),
                expected: "\"vlabs\"",
            });
        }
        reader.rest(top, "", &["apiVersion", "properties", "location"]);
        let properties = required(top, "", "properties")?;
        let properties = object(properties, "properties")?;
        if properties.contains_key("location") {
            let at = "properties.location".to_owned();
            return Err(Error::Misplaced { at, place: "location".to_owned() });
        }
        let known =
            ["orchestratorProfile", "masterProfile", "databaseAccount", "agentPoolProfiles"];
        reader.rest(properties, "", &known);
        reader.orchestrator(properties)?;
        let (dns_prefix, api_servers) = reader.master(properties)?;
        let account = match properties.get("databaseAccount") {
            None => None,
            Some(block) => Some(reader.account(object(block, "databaseAccount")?)?),
        };
        let location = text_at(top, "", "location")?.filter(|location| !location.is_empty());
        let location = location.map(location_name);
        let warnings = reader.warnings;
        Ok(Model { dns_prefix, location, api_servers, account, warnings, document })
    }

    /// Returns the rate limits, in the format of `orrery throughput`.
    pub(super) fn throughput(&self) -> Option<&Value> {
        self.document["properties"]["databaseAccount"].get(THROUGHPUT)
    }

    /// Returns the model used when no file is given.
    pub(super) fn empty() -> Model {
        let document = json!({
            "apiVersion": "vlabs",
            "properties": {
                "orchestratorProfile": { "orchestratorType": "Kubernetes" },
                "masterProfile": { "cosmosEtcd": true },
            },
        });
        Model {
            dns_prefix: None,
            location: None,
            api_servers: None,
            account: None,
            warnings: Vec::new(),
            document,
        }
    }

    /// Returns the document with all defaults filled in.
    pub(super) fn filled_in(&self, dns_prefix: &str, api_servers: u64, account: &Account) -> Value {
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
fn check_places(value: &Value, at: &str) -> Result<(), Error> {
    match value {
        Value::Object(object) => object.iter().try_for_each(|(found, value)| {
            let mut places = PLACES.iter();
            let known = places.find(|(name, _)| name.eq_ignore_ascii_case(found));
            match known {
                Some((name, place)) if name != found || *place != at => {
                    Err(Error::Misplaced { at: join(at, found), place: join(place, name) })
                }
                Some(_) | None => check_places(value, &join(at, found)),
            }
        }),
        Value::Array(items) => items.iter().try_for_each(|item| check_places(item, at)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

fn syntax(error: &serde_json::Error, text: &str) -> Error {
    let why = error.to_string();
    let why = why.split(" at line ").next().unwrap_or_default().to_owned();
    // The listing in the aks-engine article, which users copy, is truncated.
    let hint = match text.trim_start().starts_with('{') {
        true => "",
        false => " (expected an opening brace; lines are missing)",
    };
    Error::Syntax { line: error.line(), column: error.column(), why, hint }
}

/// Reads an API model and collects warnings.
struct Reader {
    warnings: Vec<String>,
}

impl Reader {
    /// Adds a warning for each field that is not in `known`.
    fn rest(&mut self, object: &Map<String, Value>, at: &str, known: &[&str]) {
        for name in object.keys().filter(|name| !known.contains(&name.as_str())) {
            let at = join(at, name);
            self.warnings.push(format!("apimodel: {at} is ignored"));
        }
    }

    fn orchestrator(&mut self, properties: &Map<String, Value>) -> Result<(), Error> {
        let Some(profile) = properties.get("orchestratorProfile") else { return Ok(()) };
        let at = "orchestratorProfile";
        let profile = object(profile, at)?;
        match text_at(profile, at, "orchestratorType")? {
            None | Some("Kubernetes") => {}
            Some(other) => {
                let at = "orchestratorProfile.orchestratorType";
                let found = format!("{other:?}");
                return Err(Error::Unknown { at, found, expected: "\"Kubernetes\"" });
            }
        }
        self.rest(profile, at, &["orchestratorType"]);
        Ok(())
    }

    fn master(
        &mut self,
        properties: &Map<String, Value>,
    ) -> Result<(Option<String>, Option<u64>), Error> {
        let at = "masterProfile";
        let profile = object(required(properties, "", at)?, at)?;
        match profile.get("cosmosEtcd") {
            Some(Value::Bool(true)) => {}
            None | Some(Value::Bool(false)) => return Err(Error::NotCosmos),
            Some(other) => return Err(wrong(&join(at, "cosmosEtcd"), "true", other)),
        }
        let count = number_at(profile, at, "count")?;
        if count == Some(0) {
            return Err(wrong(&join(at, "count"), "1 or more", &profile["count"]));
        }
        let prefix = text_at(profile, at, "dnsPrefix")?.filter(|prefix| !prefix.is_empty());
        self.rest(profile, at, &["cosmosEtcd", "count", "dnsPrefix"]);
        Ok((prefix.map(str::to_owned), count))
    }

    fn account(&mut self, block: &Map<String, Value>) -> Result<Account, Error> {
        let at = "databaseAccount";
        let known = [
            "locations",
            "consistencyPolicy",
            "enableAutomaticFailover",
            READ_ONLY_LOCATIONS,
            WITNESS_LOCATION,
            THROUGHPUT,
        ];
        self.rest(block, at, &known);
        let list = required(block, at, "locations")?;
        let at_list = join(at, "locations");
        let Value::Array(list) = list else { return Err(wrong(&at_list, "a list", list)) };
        let mut locations = Vec::new();
        for (number, location) in list.iter().enumerate() {
            let at = format!("{at_list}[{number}]");
            let location = object(location, &at)?;
            self.rest(location, &at, &["locationName", "failoverPriority"]);
            let missing = |name: &str| Error::Missing { at: join(&at, name) };
            let name = text_at(location, &at, "locationName")?;
            let name = location_name(name.ok_or_else(|| missing("locationName"))?);
            let priority = location.get("failoverPriority");
            let priority = priority.ok_or_else(|| missing("failoverPriority"))?;
            let number = priority.as_u64().and_then(|number| u32::try_from(number).ok());
            let wrong = || wrong(&join(&at, "failoverPriority"), "a whole number", priority);
            let failover_priority = number.ok_or_else(wrong)?;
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
                return Err(wrong(&join(at, "enableAutomaticFailover"), "true or false", other));
            }
        };
        let consistency_policy = self.consistency(block)?;
        let witness = text_at(block, at, WITNESS_LOCATION)?;
        Ok(Account {
            locations,
            consistency_policy,
            enable_automatic_failover,
            read_only_locations: names_at(block, at, READ_ONLY_LOCATIONS)?,
            witness_location: witness.map(location_name),
        })
    }

    fn consistency(&mut self, block: &Map<String, Value>) -> Result<ConsistencyPolicy, Error> {
        let at = "databaseAccount.consistencyPolicy";
        let Some(policy) = block.get("consistencyPolicy") else {
            return Ok(ConsistencyPolicy::STRONG);
        };
        let policy = object(policy, at)?;
        let level = required(policy, at, "defaultConsistencyLevel")?;
        let known = level.as_str().and_then(Level::parse);
        let level = known.ok_or_else(|| {
            let expected = "Strong, BoundedStaleness, Session, ConsistentPrefix or Eventual";
            wrong(&join(at, "defaultConsistencyLevel"), expected, level)
        })?;
        let bounds = ["maxStalenessPrefix", "maxIntervalInSeconds"];
        let mut fields = vec!["defaultConsistencyLevel"];
        if level == Level::BoundedStaleness {
            fields.extend(bounds);
        }
        self.rest(policy, at, &fields);
        let bound = |name: &str| match level {
            Level::BoundedStaleness => number_at(policy, at, name),
            Level::Strong | Level::Session | Level::ConsistentPrefix | Level::Eventual => Ok(None),
        };
        Ok(ConsistencyPolicy {
            default_consistency_level: level,
            max_staleness_prefix: bound(bounds[0])?,
            max_interval_in_seconds: bound(bounds[1])?,
        })
    }
}

fn join(at: &str, name: &str) -> String {
    if at.is_empty() { name.to_owned() } else { format!("{at}.{name}") }
}

fn wrong(at: &str, expected: &'static str, found: &Value) -> Error {
    let found = match found {
        Value::Object(_) => "an object".to_owned(),
        Value::Array(_) => "a list".to_owned(),
        other => other.to_string(),
    };
    Error::Type { at: at.to_owned(), expected, found }
}

pub(super) fn object<'a>(value: &'a Value, at: &str) -> Result<&'a Map<String, Value>, Error> {
    value.as_object().ok_or_else(|| wrong(at, "an object", value))
}

fn required<'a>(object: &'a Map<String, Value>, at: &str, name: &str) -> Result<&'a Value, Error> {
    object.get(name).ok_or_else(|| Error::Missing { at: join(at, name) })
}

pub(super) fn text_at<'a>(
    object: &'a Map<String, Value>,
    at: &str,
    name: &str,
) -> Result<Option<&'a str>, Error> {
    let value = object.get(name);
    value.map(|it| it.as_str().ok_or_else(|| wrong(&join(at, name), "a string", it))).transpose()
}

/// Reads a list of region names.
fn names_at(object: &Map<String, Value>, at: &str, name: &str) -> Result<Vec<String>, Error> {
    let Some(value) = object.get(name) else { return Ok(Vec::new()) };
    let list = value.as_array().map(|list| list.iter().map(Value::as_str));
    let names = list.and_then(|list| list.collect::<Option<Vec<&str>>>());
    let names = names.ok_or_else(|| wrong(&join(at, name), "a list of strings", value))?;
    Ok(names.into_iter().map(location_name).collect())
}

pub(super) fn number_at(
    object: &Map<String, Value>,
    at: &str,
    name: &str,
) -> Result<Option<u64>, Error> {
    let value = object.get(name);
    value
        .map(|it| it.as_u64().ok_or_else(|| wrong(&join(at, name), "a whole number", it)))
        .transpose()
}

#[cfg(test)]
mod tests;
