//! Raw settings from flags and environment variables, or from a config file. Each value is checked
//! against its flag's kind. The parser is hand-written to behave exactly like Go's `flag` package.

use std::{collections::BTreeMap, ffi::OsString, path::PathBuf};

use super::{
    Error, Features, Warning, file,
    flags::{self, Effect, Flag, Kind},
    removed::{self, REMOVED, Successor},
    value,
};
use crate::settings::{Settings, number};

/// The action requested by the command line.
#[derive(Debug)]
pub(crate) enum Action {
    Help,
    Version,
    Serve(RawConfig),
}

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Flag,
    Env(String),
    File,
}

#[derive(Debug, Default)]
pub(crate) struct RawConfig {
    /// Flags that were set explicitly, from any source.
    set: BTreeMap<&'static str, String>,
    /// The config file, if one replaced the flags and environment.
    pub(crate) file: Option<PathBuf>,
    pub(crate) warnings: Vec<Warning>,
}

/// Terminates each item of a list from a config file, where an item may be empty or contain a
/// comma.
const LIST_TERMINATOR: &str = "\u{1f}";

/// Parses the arguments after the binary name in the forms that Go's `flag` package accepts:
/// `--flag value`, `--flag=value`, either with a single dash, and `--flag` for a boolean.
pub(crate) fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Action, Error> {
    let mut raw = RawConfig::default();
    let (mut version, mut file) = (false, String::new());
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
        None => raw.complete(file, environment).map(Action::Serve),
    }
}

impl RawConfig {
    /// Creates an empty configuration to be filled from the file at `path`.
    pub(crate) fn for_file(path: &str) -> RawConfig {
        RawConfig {
            file: Some(path.into()),
            warnings: vec![Warning::FileLoaded(path.to_owned())],
            ..RawConfig::default()
        }
    }

    pub(crate) fn set(
        &mut self,
        flag: &'static Flag,
        value: String,
        origin: &Origin,
    ) -> Result<(), Error> {
        let value = value::in_bytes(flag, &value).unwrap_or(value);
        // Enumerated values from a file are validated where they are used, because etcd has
        // different messages for them.
        let deferred = matches!(flag.kind, Kind::Choice(_) | Kind::Choices(_));
        let check_now = *origin != Origin::File || !deferred;
        if check_now && let Err(reason) = value::check(flag.kind, &value) {
            return Err(match origin {
                Origin::Flag if flag.kind == Kind::Bool => {
                    Error::BadBool { flag: flag.name, value, reason }
                }
                Origin::Flag => Error::BadFlag { flag: flag.name, value, reason },
                Origin::Env(variable) => {
                    Error::BadEnvVar { variable: variable.clone(), value, reason }
                }
                Origin::File if flag.kind == Kind::Urls => {
                    Error::BadUrlsInFile { key: flag.name, reason }
                }
                Origin::File => Error::BadInFile { key: flag.name, reason },
            });
        }
        self.set.insert(flag.name, value);
        Ok(())
    }

    /// Sets a list flag from a YAML sequence.
    pub(crate) fn set_list(&mut self, flag: &'static Flag, items: &[String]) -> Result<(), Error> {
        self.set(
            flag,
            items.iter().flat_map(|item| [item.as_str(), LIST_TERMINATOR]).collect(),
            &Origin::File,
        )
    }

    /// Merges in the environment, or replaces all settings with the config file if one is given.
    fn complete(
        mut self,
        file: String,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<RawConfig, Error> {
        let variables = etcd_env(environment)?;
        let env_path = variables.get(CONFIG_FILE).filter(|_| file.is_empty());
        let path = env_path.cloned().unwrap_or(file);
        if path.is_empty() {
            self.read_env(variables)?;
        } else {
            self = file::read(&path)?;
        }
        self.map_removed_flags()?;
        self.warn_ineffective_flags();
        Ok(self)
    }

    /// Applies `ETCD_*` environment variables. As in etcd, setting both a flag and its variable is
    /// an error, and an unknown variable is only a warning.
    fn read_env(&mut self, variables: BTreeMap<String, String>) -> Result<(), Error> {
        let flags = flags::all().chain(REMOVED.iter().map(|removed| &removed.flag));
        let by_variable: BTreeMap<String, &'static Flag> =
            flags.map(|flag| (flag.env_var(), flag)).collect();
        for (name, value) in variables {
            match by_variable.get(&name) {
                Some(flag) if self.set.contains_key(flag.name) => {
                    return Err(Error::Shadowed(name));
                }
                Some(_) if value.is_empty() => {}
                Some(flag) => self.set(flag, value, &Origin::Env(name))?,
                None if name == CONFIG_FILE => {}
                None => self.warnings.push(Warning::UnknownEnvVar(name)),
            }
        }
        Ok(())
    }

    /// Copies the value of each removed flag to its successor, unless the successor is set.
    fn map_removed_flags(&mut self) -> Result<(), Error> {
        let mut gates = Vec::new();
        for removed in REMOVED {
            let Some(value) = self.set.get(removed.flag.name).cloned() else { continue };
            match removed.successor {
                Successor::Nothing => {}
                Successor::Flag(name) => {
                    let to = format!("--{name}");
                    self.warnings.push(Warning::Renamed { from: removed.flag.name, to });
                    let successor = flags::find(name).expect("successors are checked by a test");
                    if !self.is_set(name) {
                        self.set(successor, value, &Origin::Flag)?;
                    }
                }
                Successor::Gate(gate) => {
                    let on = number::bool(&value).expect(CHECKED);
                    let gate = format!("{}={on}", gate.name());
                    let to = format!("--feature-gates={gate}");
                    self.warnings.push(Warning::Renamed { from: removed.flag.name, to });
                    gates.push(gate);
                }
            }
        }
        if !gates.is_empty() {
            // The last value wins, so the explicit `--feature-gates` goes last.
            gates.push(self.text("feature-gates").to_owned());
            self.set.insert("feature-gates", gates.join(","));
        }
        Ok(())
    }

    fn warn_ineffective_flags(&mut self) {
        for (name, value) in &self.set {
            let flag = flags::find(name).expect(IN_TABLE);
            let is_default = || value::equal(flag.kind, value, flag.default);
            if let Some(message) = removed::deprecation(name) {
                self.warnings.push(Warning::Deprecated { flag: flag.name, message });
                continue;
            }
            match flag.effect {
                Effect::Inert if !is_default() => self.warnings.push(Warning::NoEffect(flag.name)),
                Effect::Removed => {
                    let removed = removed::find(name).expect("flag is in REMOVED");
                    if removed.successor == Successor::Nothing {
                        self.warnings.push(Warning::Obsolete(flag.name));
                    }
                }
                Effect::Inert | Effect::Active | Effect::FileOnly => {}
            }
        }
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.set.contains_key(name)
    }

    /// Returns the names of all flags that were set.
    pub(crate) fn set_flags(&self) -> Vec<String> {
        let removed = self.warnings.iter().filter_map(Warning::removed_flag);
        self.set.keys().copied().chain(removed).map(str::to_owned).collect()
    }

    /// Returns the flag's value, or its default.
    pub(crate) fn text(&self, name: &str) -> &str {
        match self.set.get(name) {
            Some(value) => value,
            None => flags::find(name).expect(IN_TABLE).default,
        }
    }

    /// Returns the items of a list flag. An empty value has none.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let text = self.text(name);
        match self.file.is_some() && self.is_set(name) {
            true => text.split_terminator(LIST_TERMINATOR).map(str::to_owned).collect(),
            false if text.is_empty() => Vec::new(),
            false => text.split(',').map(str::to_owned).collect(),
        }
    }

    pub(crate) fn bool(&self, name: &str) -> bool {
        number::bool(self.text(name)).expect(CHECKED)
    }

    pub(crate) fn settings(&self) -> Settings {
        Settings::read(|name| self.text(name))
    }

    pub(crate) fn features(&self) -> Features {
        Features::parse(self.text("feature-gates")).expect(CHECKED)
    }
}

const CHECKED: &str = "values are checked when they are set, defaults by a test";
const IN_TABLE: &str = "flag is in the flag table";

const CONFIG_FILE: &str = "ETCD_CONFIG_FILE";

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
