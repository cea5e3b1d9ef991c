//! Warnings about a valid configuration.

use std::fmt;

use super::features::Gate;
use orrery_telemetry::Level;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// etcd's settings come from this config file.
    FileLoaded(String),
    /// An unknown key in the file.
    UnknownKey(String),
    /// A flag that has no effect in Orrery.
    NoEffect(&'static str),
    /// A flag that etcd has deprecated, with etcd's message.
    Deprecated { flag: &'static str, message: &'static str },
    /// A removed etcd flag without a successor.
    Obsolete(&'static str),
    /// A removed etcd flag and its successor.
    Renamed { from: &'static str, to: String },
    /// An `ETCD_*` environment variable that matches no flag.
    UnknownEnvVar(String),
    /// TLS is configured, but this listen URL is plaintext.
    TlsUnused(String),
    /// Auto TLS is ignored because certificate files are set.
    AutoTlsUnused(&'static str),
    /// A feature gate that is always on or does not apply to Orrery.
    GateNoEffect(Gate),
    /// An out-of-range bcrypt cost, replaced by the default.
    BcryptCost(u64),
    /// Unknown options in `--auth-token`.
    UnknownTokenOptions(Vec<String>),
    /// `--timing` is overridden by etcd's timing flags.
    TimingUnused(String),
    /// A default consistency level that allows stale reads.
    WeakReads(String),
    /// A cipher suite that only etcd supports.
    SuiteSkipped(String),
}

impl Warning {
    pub fn level(&self) -> Level {
        if matches!(self, Warning::FileLoaded(_)) { Level::Info } else { Level::Warn }
    }

    /// Returns the removed etcd flag that the warning refers to, if any.
    pub(super) fn removed_flag(&self) -> Option<&'static str> {
        if let Warning::Obsolete(flag) | Warning::Renamed { from: flag, .. } = self {
            Some(flag)
        } else {
            None
        }
    }

    /// Returns the flag, environment variable, key or URL that the warning refers to.
    pub fn setting(&self) -> String {
        match self {
            Warning::FileLoaded(path) => path.clone(),
            Warning::UnknownKey(name) | Warning::UnknownEnvVar(name) => name.clone(),
            Warning::TlsUnused(name) | Warning::WeakReads(name) => name.clone(),
            Warning::NoEffect(flag) | Warning::Obsolete(flag) | Warning::AutoTlsUnused(flag) => {
                format!("--{flag}")
            }
            Warning::Renamed { from: flag, .. } | Warning::Deprecated { flag, .. } => {
                format!("--{flag}")
            }
            Warning::SuiteSkipped(name) => format!("--cipher-suites {name}"),
            Warning::TimingUnused(preset) => format!("--timing {preset}"),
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
                "loaded server configuration, etcd's command line flags and environment \
                 variables will be ignored if provided",
            ),
            Warning::UnknownKey(_) => f.write_str("unrecognized key in the configuration file"),
            Warning::SuiteSkipped(_) => f.write_str("unsupported TLS cipher suite - ignoring"),
            Warning::NoEffect(_) => f.write_str("flag has no effect here"),
            Warning::Deprecated { message, .. } => f.write_str(message),
            Warning::Obsolete(_) => f.write_str("flag is no longer supported - ignoring"),
            Warning::Renamed { from, to } => {
                write!(f, "--{from} was removed from etcd; treating it as {to}")
            }
            Warning::UnknownEnvVar(_) => f.write_str("unrecognized environment variable"),
            Warning::TlsUnused(_) => f.write_str(
                "the scheme of a URL is HTTP while TLS is configured; the URL is served without TLS",
            ),
            Warning::AutoTlsUnused(_) => {
                f.write_str("ignoring automatic TLS since certificate files are given")
            }
            Warning::TimingUnused(_) => f.write_str(
                "ignoring --timing since --heartbeat-interval or --election-timeout is set",
            ),
            Warning::GateNoEffect(_) => f.write_str("feature gate has no effect here"),
            Warning::BcryptCost(_) => {
                f.write_str("use default bcrypt cost instead of the invalid given cost")
            }
            Warning::UnknownTokenOptions(_) => f.write_str("unknown JWT options"),
            Warning::WeakReads(_) => f.write_str(
                "reads may return stale data; kube-apiserver needs strong consistency",
            ),
        }
    }
}
