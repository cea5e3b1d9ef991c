//! Validation of the logging flags: outputs, level, format and rotation. Rules and error messages
//! match etcd's use of zap and lumberjack.

use std::path::PathBuf;

use serde_json::{Map, Value};

use crate::config::{Error, raw::RawConfig};
use orrery_telemetry::{Format, Level, Options, Output, Rotation};

/// lumberjack's default `maxsize`.
const ROTATION_MEGABYTES_DEFAULT: u64 = 100;

const JOURNAL: &str = "systemd/journal";

pub(crate) fn options(raw: &RawConfig) -> Result<Options, Error> {
    match raw.text("logger") {
        "zap" => {}
        "capnslog" => return Err(Error::Capnslog),
        other => return Err(Error::UnknownLogger(other.to_owned())),
    }
    let mut names = raw.list("log-outputs");
    names.sort();
    names.dedup();
    if names.len() > 1 && names.iter().any(|name| name == "default") {
        return Err(Error::DefaultAndOthers);
    }
    let rotation = raw.settings().enable_log_rotation.then(|| rotation(raw, &names)).transpose()?;
    if names.len() > 1 && names.iter().any(|name| name == JOURNAL) {
        let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
        return Err(Error::JournalAndOthers(format!("[{}]", names.join(" "))));
    }
    let level = raw.text("log-level");
    let format = raw.text("log-format");
    Ok(Options {
        level: Level::parse(level).ok_or_else(|| Error::UnknownLevel(level.to_owned()))?,
        format: match format {
            "json" | "" => Format::Json,
            "console" => Format::Console,
            _ => return Err(Error::UnknownLogFormat(format.to_owned())),
        },
        outputs: outputs(&names, rotation),
    })
}

/// Maps names to outputs. As in zap, `/dev/null` among them silences all.
fn outputs(names: &[String], rotation: Option<Rotation>) -> Vec<Output> {
    if names.iter().any(|name| name == "/dev/null") {
        return Vec::new();
    }
    let output = |name: &String| match name.as_str() {
        "default" | "stderr" => Output::Stderr,
        "stdout" => Output::Stdout,
        JOURNAL => Output::Journal,
        path => match rotation {
            None => Output::File(PathBuf::from(path)),
            Some(rotation) => Output::Rotated(PathBuf::from(path), rotation),
        },
    };
    if names.is_empty() { vec![Output::Stderr] } else { names.iter().map(output).collect() }
}

/// Parses lumberjack's JSON settings, which apply to the single file output.
fn rotation(raw: &RawConfig, outputs: &[String]) -> Result<Rotation, Error> {
    let is_file = |name: &&String| !matches!(name.as_str(), "default" | "stderr" | "stdout");
    let files = outputs.iter().filter(is_file).count();
    if files > 1 || files == 0 && outputs.len() <= 1 {
        return Err(Error::RotationWithoutOneFile);
    }
    let parsed = serde_json::from_str::<Value>(raw.text("log-rotation-config-json"));
    let value = parsed.map_err(|error| {
        if error.is_eof() {
            Error::RotationNotJson("unexpected end of JSON input".to_owned())
        } else {
            Error::RotationNotJson(error.to_string())
        }
    })?;
    let fields = match value {
        Value::Object(fields) => fields,
        Value::Null => Map::new(),
        other => {
            let detail =
                format!("{} into Go value of type embed.logRotationConfig", type_name(&other));
            return Err(Error::RotationType(detail));
        }
    };
    let megabytes = match int_field(&fields, "maxsize")? {
        0 => ROTATION_MEGABYTES_DEFAULT,
        megabytes => megabytes,
    };
    let backups = int_field(&fields, "maxbackups")?;
    Ok(Rotation {
        max_bytes: megabytes.saturating_mul(1 << 20),
        max_days: Some(int_field(&fields, "maxage")?).filter(|days| *days > 0),
        max_backups: usize::try_from(backups).ok().filter(|backups| *backups > 0),
        local_time: bool_field(&fields, "localtime")?,
        compress: bool_field(&fields, "compress")?,
    })
}

/// Looks up a field case-insensitively, as Go's `encoding/json` does.
fn field<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let entry = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    entry.map(|(_, value)| value).filter(|value| !value.is_null())
}

/// Reads an integer field. A negative value is treated as 0 (no limit).
fn int_field(fields: &Map<String, Value>, name: &str) -> Result<u64, Error> {
    let Some(value) = field(fields, name) else { return Ok(0) };
    let number = value.as_i64().ok_or_else(|| wrong_type(value, name, "int"))?;
    Ok(u64::try_from(number).unwrap_or(0))
}

fn bool_field(fields: &Map<String, Value>, name: &str) -> Result<bool, Error> {
    let Some(value) = field(fields, name) else { return Ok(false) };
    value.as_bool().ok_or_else(|| wrong_type(value, name, "bool"))
}

fn wrong_type(value: &Value, name: &str, expected: &str) -> Error {
    let actual = match value {
        Value::Number(number) if expected == "int" => format!("number {number}"),
        other => type_name(other).to_owned(),
    };
    Error::RotationType(format!(
        "{actual} into Go struct field logRotationConfig.{name} of type {expected}"
    ))
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
