//! Parses the file of `orrery rate-limit set --file`. Nothing is silently ignored: an error names
//! the line and field.

use std::path::Path;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use crate::{
    failure::{Failure, failed},
    io_message,
};
use orrery_input::{small_file, text_encoding};
use orrery_proto::throughput::Budgets;

/// Maximum JSON values in a file; `show` prints about 200 for each of up to 1,000 tenants. Parsed
/// values need far more memory than their text.
const VALUES_MAX: usize = 300_000;

/// Characters kept at each end of a long error message.
const QUOTED_MAX: usize = 200;

/// The whole output of `show -w json`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShowOutput {
    budgets: Budgets,
    #[serde(default, rename = "tenants")]
    _tenants: IgnoredAny,
    #[serde(default, rename = "stored")]
    _stored: IgnoredAny,
    /// In files that release 0.3.0 has saved.
    #[serde(default, rename = "silentMembers")]
    _silent: IgnoredAny,
    #[serde(default, rename = "unreachableMembers")]
    _unreachable: IgnoredAny,
}

/// Reads the file at `path`, or standard input for `-`.
///
/// # Errors
/// Fails, naming the file, if it is unreadable or invalid.
pub(super) fn read(path: &Path) -> Result<Budgets, Failure> {
    let bytes = match path == Path::new("-") {
        true => small_file::read_from(std::io::stdin()),
        false => small_file::read(path),
    };
    let bytes = bytes.map_err(|err| io_message(&err));
    let budgets = bytes.and_then(|bytes| parse(&text_encoding::decode(&bytes)?));
    budgets.map_err(|err| failed(format!("{}: {}", path.display(), truncate(err))))
}

fn parse(text: &str) -> Result<Budgets, String> {
    if text.matches([',', '{', '[']).nth(VALUES_MAX).is_some() {
        return Err("the file is too large: each list may have 1000 entries".to_owned());
    }
    let json: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    check_objects(json.get("budgets").unwrap_or(&json))?;
    // Parse the text again, because a `Value` has no line numbers and hides duplicate keys.
    let budgets = match json.get("budgets") {
        Some(_) => deserialize::<ShowOutput>(text)?.budgets,
        None => deserialize(text)?,
    };
    Ok(normalize(budgets))
}

/// Parses a configuration embedded in another JSON document.
pub(super) fn from_json(json: &Value) -> Result<Budgets, String> {
    check_objects(json)?;
    serde_path_to_error::deserialize(json).map(normalize).map_err(|err| truncate(err.to_string()))
}

/// Rejects an API model with a duplicate field in its rate limits. [`from_json`] detects all other
/// errors.
pub fn check_duplicates(model: &str) -> serde_json::Result<()> {
    #[derive(Deserialize)]
    struct Level {
        #[serde(rename = "properties", alias = "databaseAccount")]
        _below: Option<Box<Level>>,
        #[serde(rename = "throughput")]
        _budgets: Option<Budgets>,
    }
    let is_duplicate =
        |err: &str| err.starts_with("duplicate field") && !err.contains("`properties`");
    match serde_json::from_str::<Level>(model) {
        Err(error) if is_duplicate(&error.to_string()) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn deserialize<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut json = serde_json::Deserializer::from_str(text);
    serde_path_to_error::deserialize(&mut json).map_err(|error| error.to_string())
}

/// Rejects arrays in place of objects, which serde would accept as positional fields.
fn check_objects(budgets: &Value) -> Result<(), String> {
    if !budgets.is_object() {
        return Err(r#"expected an object such as {"containers": [...]}"#.to_owned());
    }
    for list in ["databases", "containers", "limits"] {
        let items = budgets[list].as_array();
        if let Some(index) = items.and_then(|items| items.iter().position(Value::is_array)) {
            return Err(format!("{list}[{index}]: expected an object"));
        }
    }
    Ok(())
}

/// Trims whitespace around names, and warns about entries that have no effect.
fn normalize(mut budgets: Budgets) -> Budgets {
    let names = budgets.containers.iter_mut().flat_map(|c| [&mut c.users, &mut c.certificates]);
    for name in names.chain([&mut budgets.admins]).flatten() {
        *name = name.trim().to_owned();
    }
    if let Some(index) = budgets.limits.iter().position(|l| l.keys == 0 && l.bytes == 0) {
        crate::eprintln!(
            "Warning: limits[{index}] has neither keys nor bytes, so it limits nothing."
        );
    }
    if let Some(index) = budgets.databases.iter().position(|db| db.pool == 0) {
        crate::eprintln!("Warning: databases[{index}] has no pool, so it has no effect.");
    }
    budgets
}

fn truncate(message: String) -> String {
    let head = message.char_indices().nth(QUOTED_MAX);
    match head.zip(message.char_indices().nth_back(QUOTED_MAX)) {
        Some(((head, _), (tail, _))) if head < tail => {
            format!("{}…{}", &message[..head], &message[tail..])
        }
        Some(_) | None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_ignorable_input_with_location() {
        for (text, expected) in [
            ("{\"limits\": [],\n\"limits\": []}", "duplicate field `limits` at line 2"),
            (r#"{"budgets": {}, "containers": []}"#, "unknown field `containers`"),
            (r#"{"budgets": []}"#, "expected an object"),
            ("[]", "expected an object"),
            ("{} {}", "trailing characters at line 1"),
            (r#"{"limits": [[]]}"#, "limits[0]: expected an object"),
            (r#"{"containers": [{}, {"throughput": null}]}"#, "containers[1].throughput: invalid"),
            (r#"{"limits": [{"bytes": "much"}]}"#, "limits[0].bytes: expected a size"),
            (&format!("[{}]", "0,".repeat(VALUES_MAX)), "too large"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let model =
            r#"{"properties": {"databaseAccount": {"throughput": {"limits": [], "limits": []}}}}"#;
        assert!(check_duplicates(model).is_err());
        assert!(truncate("é".repeat(1 << 20)).len() < 1000);
    }

    #[test]
    fn reads_show_output_and_size_units() {
        let text = r#"{"budgets": {"admins": [" a "], "limits": [{"prefix": "p", "bytes": "2kB"}]},
            "tenants": [{}], "stored": [], "silentMembers": [], "unreachableMembers": []}"#;
        let budgets = parse(text).unwrap();
        assert_eq!((budgets.admins[0].as_str(), budgets.limits[0].bytes), ("a", 2000));
    }
}
