//! Raw settings from flags and environment variables, or from a config file. Each value is checked
//! against its flag's kind.

use std::{collections::BTreeMap, path::PathBuf};

use super::{
    Error, Features, Warning,
    flags::{self, Effect, Flag, Kind},
    removed::{self, REMOVED, Successor},
    url, value,
};
use orrery_settings::{Settings, number};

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
    /// The config file, if one replaced etcd's flags and variables.
    pub(crate) file: Option<PathBuf>,
    pub(crate) warnings: Vec<Warning>,
}

/// Terminates each item of a list from a config file, where an item may be empty or contain a
/// comma.
const LIST_TERMINATOR: &str = "\u{1f}";

impl RawConfig {
    /// Creates an empty configuration to be filled from the file at `path`.
    pub(crate) fn for_file(path: &str) -> RawConfig {
        let warnings = vec![Warning::FileLoaded(path.to_owned())];
        RawConfig { file: Some(path.into()), warnings, ..RawConfig::default() }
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
                Origin::Env(name) => Error::BadEnvVar { variable: name.clone(), value, reason },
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
        let value = items.iter().flat_map(|item| [item.as_str(), LIST_TERMINATOR]).collect();
        self.set(flag, value, &Origin::File)
    }

    /// Applies `ETCD_*` environment variables. As in etcd, setting both a flag and its variable is
    /// an error, and an unknown variable is only a warning.
    pub(super) fn read_env(&mut self, variables: BTreeMap<String, String>) -> Result<(), Error> {
        let flags = flags::all().chain(REMOVED.iter().map(|removed| &removed.flag));
        let by_variable: BTreeMap<String, &'static Flag> =
            flags.map(|flag| (flag.env_var(), flag)).collect();
        for (name, value) in variables {
            match by_variable.get(&name) {
                Some(flag) if self.is_set(flag.name) => return Err(Error::Shadowed(name)),
                Some(_) if value.is_empty() => {}
                Some(flag) => self.set(flag, value, &Origin::Env(name))?,
                None if name == CONFIG_FILE => {}
                None => self.warnings.push(Warning::UnknownEnvVar(name)),
            }
        }
        Ok(())
    }

    /// Adds Orrery's own flags from `outside` to the settings of a config file. Ignoring them, as
    /// etcd does with its flags, would drop protections such as encryption and backups.
    pub(super) fn with_own_flags(mut self, outside: &RawConfig) -> Result<RawConfig, Error> {
        for flag in flags::own().filter(|flag| outside.is_set(flag.name)) {
            let in_file = self.set.remove(flag.name);
            match flag.kind {
                Kind::List => self.set_list(flag, &outside.list(flag.name))?,
                _ => self.set(flag, outside.text(flag.name).to_owned(), &Origin::Flag)?,
            }
            if in_file.is_some_and(|value| !value::equal(flag.kind, &value, self.text(flag.name))) {
                return Err(Error::DiffersFromFile(flag.name));
            }
        }
        Ok(self)
    }

    /// Copies the value of each removed flag to its successor, unless the successor is set.
    pub(super) fn map_removed_flags(&mut self) -> Result<(), Error> {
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

    pub(super) fn warn_ineffective_flags(&mut self) {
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
        if self.file.is_some() && self.is_set(name) {
            text.split_terminator(LIST_TERMINATOR).map(str::to_owned).collect()
        } else if text.is_empty() {
            Vec::new()
        } else {
            text.split(',').map(str::to_owned).collect()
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

pub(super) const CONFIG_FILE: &str = "ETCD_CONFIG_FILE";

/// Parses a flag's URLs, sorted and deduplicated.
pub(super) fn urls<T>(
    raw: &RawConfig,
    flag: &'static str,
    parse: impl Fn(&str) -> Result<T, url::Error>,
    text: impl Fn(&T) -> String,
) -> Result<Vec<T>, Error> {
    parse_urls(raw, flag, parse, text).map_err(|reason| Error::BadUrls { flag, reason })
}

pub(super) fn parse_urls<T>(
    raw: &RawConfig,
    flag: &'static str,
    parse: impl Fn(&str) -> Result<T, url::Error>,
    text: impl Fn(&T) -> String,
) -> Result<Vec<T>, url::Error> {
    let value = match raw.text(flag) {
        // etcd treats an empty URL list as unset.
        "" => flags::find(flag).map_or("", |flag| flag.default),
        value => value,
    };
    let parts = value.split(',').filter(|_| !value.is_empty());
    let mut urls = parts.map(parse).collect::<Result<Vec<T>, url::Error>>()?;
    urls.sort_by_cached_key(&text);
    urls.dedup_by_key(|url| text(url));
    Ok(urls)
}
