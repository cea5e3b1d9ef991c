//! Flag metadata: name, value kind, default and help section.

/// The level of support for a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Active,
    /// Accepted for etcd compatibility, with a warning that it has no effect.
    Inert,
    /// Removed from etcd but still found in scripts. Accepted with a warning, and mapped to its
    /// successor if it has one.
    Removed,
    /// Available only in the config file.
    FileOnly,
}

/// A section of `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    Member,
    Clustering,
    Security,
    Auth,
    Monitoring,
    Logging,
    Tracing,
    Features,
    Recovery,
    Unsafe,
}

#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    pub section: Section,
    pub kind: Kind,
    /// The default as etcd prints it, except `${name}.orrery` for the data directory.
    pub default: &'static str,
    pub effect: Effect,
    pub help: &'static str,
}

impl Flag {
    /// Returns whether the value is a number of bytes, which may have a unit.
    pub fn is_size(&self) -> bool {
        self.name.ends_with("-bytes")
    }

    /// Returns the flag's `ETCD_*` environment variable.
    pub fn env_var(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

pub const fn flag(
    section: Section,
    name: &'static str,
    kind: Kind,
    default: &'static str,
    effect: Effect,
    help: &'static str,
) -> Flag {
    Flag { name, section, kind, default, effect, help }
}

/// The kind of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Bool,
    /// An unsigned 64-bit integer.
    Uint,
    /// An unsigned 32-bit integer.
    Uint32,
    /// A signed 64-bit integer.
    Int,
    /// A Go duration, such as `300ms` or `1h30m`.
    Duration,
    /// Comma-separated URLs.
    Urls,
    /// Comma-separated URLs, or `*`.
    Origins,
    /// Comma-separated strings; a YAML sequence in the config file.
    List,
    /// One of these values.
    Choice(&'static [&'static str]),
    /// A comma-separated subset of these values.
    Choices(&'static [&'static str]),
    /// Feature gates, as `Name=true,Name=false`.
    Gates,
    /// The name of a region or a zone, or empty.
    Label,
    /// A member role.
    Role,
    /// Any value or none, for flags that etcd itself ignores.
    Any,
}

impl Kind {
    /// Returns whether the flag may be given without a value, meaning true.
    pub fn is_boolean(self) -> bool {
        matches!(self, Kind::Bool | Kind::Any)
    }
}
