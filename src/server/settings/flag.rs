//! What a flag is: its name, its kind, its place in the help.

/// What setting a flag does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Acts,
    /// Accepted so that etcd's command lines work; a warning says that it has no effect.
    Inert,
    /// No longer in etcd, but still in scripts: accepted with a warning, and passed on to its
    /// successor, if there is one.
    Removed,
    /// Only in files: no flag or variable sets it.
    FileOnly,
}

/// Where `--help` lists a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Member,
    Clustering,
    Security,
    Auth,
    Monitoring,
    Logging,
    Tracing,
    Features,
    Care,
    Unsafe,
}

#[derive(Debug)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) section: Section,
    pub(crate) kind: Kind,
    /// As etcd prints it; `${name}.orrery` for the data directory.
    pub(crate) default: &'static str,
    pub(crate) effect: Effect,
    pub(crate) help: &'static str,
}

impl Flag {
    /// `ETCD_` and the name in capitals.
    pub(crate) fn variable(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

pub(crate) const fn flag(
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
pub(crate) enum Kind {
    Text,
    Bool,
    /// A whole number from 0 on.
    Count,
    /// A whole number from 0 on that fits 32 bits.
    Count32,
    /// A whole number.
    Number,
    /// As Go writes them: `300ms`, `1h30m`.
    Duration,
    /// URLs separated by commas.
    Urls,
    /// URLs separated by commas, or `*`.
    Origins,
    /// Words separated by commas; in a file, a list.
    List,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// Words separated by commas, all of them from this list.
    Choices(&'static [&'static str]),
    /// Features to switch, `Name=true,Name=false`.
    Gates,
    /// The name of a region or a zone, or empty.
    Label,
    /// What a member is for.
    Role,
    /// Needs no value and accepts any: flags that etcd itself ignores.
    Anything,
}

impl Kind {
    /// Whether the flag without a value means true.
    pub(crate) fn needs_no_value(self) -> bool {
        matches!(self, Kind::Bool | Kind::Anything)
    }
}
