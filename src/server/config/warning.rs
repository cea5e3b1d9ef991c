//! What is worth mentioning about a valid configuration.

use std::fmt;

use super::features::Gate;
use base::telemetry::Level;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// Everything comes from this file.
    FileLoaded(String),
    /// An unknown key in the file.
    UnknownKey(String),
    /// A flag that has no meaning here.
    NoEffect(&'static str),
    /// A flag that etcd is about to remove, in its words.
    Deprecated { flag: &'static str, words: &'static str },
    /// A flag of an earlier etcd that no longer has a meaning.
    Obsolete(&'static str),
    /// A flag of an earlier etcd, and what it is today.
    Renamed { from: &'static str, to: String },
    /// An `ETCD_` variable that belongs to no flag.
    UnknownVariable(String),
    /// TLS files, or automatic TLS, for a URL that begins with http.
    TlsUnused(String),
    /// Automatic TLS as well as certificate files: the files win.
    AutoTlsUnused(&'static str),
    /// A feature that is always on here, or that has nothing to switch.
    GateNoEffect(Gate),
    /// A cost that bcrypt does not support: the default is used.
    BcryptCost(u64),
    /// Unknown parts of `--auth-token`.
    UnknownTokenOptions(Vec<String>),
    /// `--timing` as well as etcd's flags, which win.
    TimingUnused(String),
    /// Reads that ask for no consistency may miss the newest writes.
    WeakReads(String),
}

impl Warning {
    pub fn level(&self) -> Level {
        if matches!(self, Warning::FileLoaded(_)) { Level::Info } else { Level::Warn }
    }

    /// The flag of an earlier etcd that it is about.
    pub(super) fn removed_flag(&self) -> Option<&'static str> {
        if let Warning::Obsolete(flag) | Warning::Renamed { from: flag, .. } = self {
            Some(flag)
        } else {
            None
        }
    }

    /// The flag, variable, key or URL that it is about.
    pub fn about(&self) -> String {
        match self {
            Warning::FileLoaded(path) => path.clone(),
            Warning::UnknownKey(what) | Warning::UnknownVariable(what) => what.clone(),
            Warning::TlsUnused(what) | Warning::WeakReads(what) => what.clone(),
            Warning::NoEffect(flag) | Warning::Obsolete(flag) | Warning::AutoTlsUnused(flag) => {
                format!("--{flag}")
            }
            Warning::Renamed { from: flag, .. } | Warning::Deprecated { flag, .. } => {
                format!("--{flag}")
            }
            Warning::TimingUnused(word) => format!("--timing {word}"),
            Warning::GateNoEffect(gate) => format!("--feature-gates {}", gate.name()),
            Warning::BcryptCost(cost) => format!("--bcrypt-cost {cost}"),
            Warning::UnknownTokenOptions(options) => format!("--auth-token {}", options.join(" ")),
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Warning::FileLoaded(_) => f.write_str(
                "loaded server configuration, other configuration command line flags and \
                 environment variables will be ignored if provided",
            ),
            Warning::UnknownKey(_) => f.write_str("unrecognized key in the configuration file"),
            Warning::NoEffect(_) => f.write_str("flag has no effect here"),
            Warning::Deprecated { words, .. } => f.write_str(words),
            Warning::Obsolete(_) => f.write_str("flag is no longer supported - ignoring"),
            Warning::Renamed { from, to } => {
                write!(f, "--{from} was removed from etcd; it is taken for {to}")
            }
            Warning::UnknownVariable(_) => f.write_str("unrecognized environment variable"),
            Warning::TlsUnused(_) => f.write_str(
                "the scheme of a URL is HTTP while TLS is configured; the URL is served without TLS",
            ),
            Warning::AutoTlsUnused(_) => {
                f.write_str("ignoring automatic TLS since certificate files are given")
            }
            Warning::TimingUnused(_) => f.write_str(
                "ignoring the timing since --heartbeat-interval or --election-timeout is given",
            ),
            Warning::GateNoEffect(_) => f.write_str("feature gate has no effect here"),
            Warning::BcryptCost(_) => {
                f.write_str("use default bcrypt cost instead of the invalid given cost")
            }
            Warning::UnknownTokenOptions(_) => f.write_str("unknown JWT options"),
            Warning::WeakReads(_) => f.write_str(
                "reads may be answered with what is no longer the newest; kube-apiserver needs \
                 strong",
            ),
        }
    }
}
