//! Reads the command line and the `ETCD_*` environment variables. The parser is hand-written to
//! behave exactly like Go's `flag` package.

use std::{collections::BTreeMap, ffi::OsString};

use super::{
    Error, file,
    flags::{self, Effect},
    raw::{CONFIG_FILE, Origin, RawConfig},
};
use orrery_settings::number;

/// The action requested by the command line.
#[derive(Debug)]
pub(crate) enum Action {
    Help,
    Version,
    Serve(RawConfig),
}

/// Parses the arguments after the binary name in the forms that Go's `flag` package accepts:
/// `--flag value`, `--flag=value`, either with a single dash, and `--flag` for a boolean.
pub(crate) fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Action, Error> {
    let mut raw = RawConfig::default();
    let mut version = false;
    let mut file = String::new();
    let mut arguments = arguments.into_iter().map(|argument| {
        argument.into_string().map_err(|arg| Error::NotUtf8(arg.to_string_lossy().into_owned()))
    });
    let mut rest = None;
    while let Some(argument) = arguments.next() {
        let argument = argument?;
        let name = match argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) {
            None | Some("") if argument == "--" => break,
            None | Some("") => {
                rest = Some(argument);
                break;
            }
            Some(name) if name.starts_with(['-', '=']) => return Err(Error::BadSyntax(argument)),
            Some(name) => name,
        };
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (name, None),
        };
        let mut value_of = |name: &str| match value.clone() {
            Some(value) => Ok(value),
            None => arguments.next().ok_or_else(|| Error::NoValue(name.to_owned()))?,
        };
        match name {
            "help" | "h" => return Ok(Action::Help),
            "version" => version = parse_bool("version", value.as_deref().unwrap_or("true"))?,
            "config-file" => file = value_of(name)?,
            _ => {
                let flag = flags::find(name).filter(|flag| flag.effect != Effect::FileOnly);
                let flag = flag.ok_or_else(|| Error::UnknownFlag(name.to_owned()))?;
                let value = match value {
                    None if flag.kind.is_boolean() => "true".to_owned(),
                    Some(_) | None => value_of(name)?,
                };
                raw.set(flag, value, &Origin::Flag)?;
            }
        }
    }
    match rest.map_or_else(|| arguments.next().transpose(), |rest| Ok(Some(rest)))? {
        Some(rest) => Err(Error::NotAFlag(rest)),
        None if version => Ok(Action::Version),
        None => complete(raw, file, environment).map(Action::Serve),
    }
}

/// Merges in the environment. A config file replaces etcd's flags and variables, as in etcd.
fn complete(
    mut raw: RawConfig,
    file: String,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<RawConfig, Error> {
    let mut variables = etcd_env(environment)?;
    let env_path = variables.get(CONFIG_FILE).filter(|_| file.is_empty());
    let path = env_path.cloned().unwrap_or(file);
    if path.is_empty() {
        raw.read_env(variables)?;
    } else {
        variables.retain(|name, _| flags::own().any(|flag| flag.env_var() == *name));
        raw.read_env(variables)?;
        raw = file::read(&path)?.with_own_flags(&raw)?;
    }
    raw.map_removed_flags()?;
    raw.warn_ineffective_flags();
    Ok(raw)
}

/// Collects the `ETCD_*` environment variables.
fn etcd_env(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<BTreeMap<String, String>, Error> {
    let mut vars = BTreeMap::new();
    for (name, value) in environment {
        let Ok(name) = name.into_string() else { continue };
        if name.starts_with("ETCD_") {
            let value = value.into_string().map_err(|_| Error::NotUtf8(name.clone()))?;
            vars.insert(name, value);
        }
    }
    Ok(vars)
}

fn parse_bool(flag: &'static str, value: &str) -> Result<bool, Error> {
    number::bool(value).ok_or_else(|| Error::BadBool {
        flag,
        value: value.to_owned(),
        reason: "parse error".to_owned(),
    })
}

#[cfg(test)]
mod tests;
