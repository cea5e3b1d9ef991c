//! etcd's feature gates, set by `--feature-gates`.

use std::fmt;

use orrery_settings::number;

/// Maturity of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Alpha,
    Beta,
}

/// Generates [`Features`] and [`Gate`] from a table of field, name, stage and default.
macro_rules! gates {
    ($($(#[$doc:meta])* $field:ident $name:ident $stage:ident $default:literal,)*) => {
        /// State of all feature gates, from `--feature-gates` and the flags that it replaced.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct Features {
            $($(#[$doc])* pub $field: bool,)*
        }

        impl Default for Features {
            fn default() -> Features {
                Features { $($field: $default,)* }
            }
        }

        /// A feature gate. Variant names are etcd's gate names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Gate {
            $($name,)*
        }

        impl Gate {
            pub(crate) const ALL: &[Gate] = &[$(Gate::$name,)*];

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Gate::$name => stringify!($name),)*
                }
            }

            pub(crate) fn stage(self) -> Stage {
                match self {
                    $(Gate::$name => Stage::$stage,)*
                }
            }
        }

        impl Features {
            pub(crate) fn set(&mut self, gate: Gate, on: bool) {
                match gate {
                    $(Gate::$name => self.$field = on,)*
                }
            }

            pub(crate) fn is_on(&self, gate: Gate) -> bool {
                match gate {
                    $(Gate::$name => self.$field,)*
                }
            }
        }
    };
}

gates! {
    /// The leader compares the members' compaction hashes every `--compact-hash-check-time`.
    compact_hash_check CompactHashCheck Alpha false,
    /// Renews leases without waiting for the applied index.
    fast_lease_keep_alive FastLeaseKeepAlive Beta true,
    /// Compares the data with the other members' before serving.
    initial_corrupt_check InitialCorruptCheck Alpha false,
    /// Replicates the remaining TTL of long leases, so that a leader change does not reset it.
    lease_checkpoint LeaseCheckpoint Alpha false,
    /// Persists the remaining TTL of leases. Requires `lease_checkpoint`.
    lease_checkpoint_persist LeaseCheckpointPersist Alpha false,
    /// Lets lease revocations through under overload.
    priority_request PriorityRequest Alpha false,
    /// Dials peers from the first suitable IP in `--initial-advertise-peer-urls`.
    set_member_local_addr SetMemberLocalAddr Alpha false,
    /// Reports NOT_SERVING from the gRPC health service during defragmentation.
    stop_grpc_service_on_defrag StopGRPCServiceOnDefrag Alpha false,
    /// Tunes bbolt's buffers, which Orrery does not use.
    txn_mode_write_with_shared_buffer TxnModeWriteWithSharedBuffer Beta true,
}

/// Parse errors, with etcd's messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("missing bool value for {0}")]
    NoValue(String),
    #[error(
        "invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax"
    )]
    NotABool { name: String, value: String },
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
}

impl Gate {
    /// Returns whether the gate affects Orrery. Most do not: remaining lease TTLs are always
    /// replicated and persisted, renewals do not wait for the applied index, overload does not
    /// reject requests, defragmentation does not block requests, and there is no bbolt.
    pub(crate) fn has_effect(self) -> bool {
        match self {
            Gate::CompactHashCheck | Gate::InitialCorruptCheck | Gate::SetMemberLocalAddr => true,
            Gate::FastLeaseKeepAlive
            | Gate::LeaseCheckpoint
            | Gate::LeaseCheckpointPersist
            | Gate::PriorityRequest
            | Gate::StopGRPCServiceOnDefrag
            | Gate::TxnModeWriteWithSharedBuffer => false,
        }
    }
}

impl Features {
    /// Returns the gates that differ from their defaults.
    pub(crate) fn changed(self) -> impl Iterator<Item = Gate> {
        let default = Features::default();
        let all = Gate::ALL.iter().copied();
        all.filter(move |gate| self.is_on(*gate) != default.is_on(*gate))
    }

    /// Parses `Name=true,Name=false`. `AllAlpha` and `AllBeta` apply to the gates of their stage
    /// that are not listed explicitly, regardless of order.
    pub(crate) fn parse(text: &str) -> Result<Features, Error> {
        let mut pairs = Vec::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) = match part.split_once('=') {
                Some((name, value)) => (name.trim(), value.trim()),
                None => return Err(Error::NoValue(part.trim().to_owned())),
            };
            let invalid = || Error::NotABool { name: name.to_owned(), value: value.to_owned() };
            pairs.push((name, number::bool(value).ok_or_else(invalid)?));
        }
        let mut features = Features::default();
        for (stage, all) in [(Stage::Alpha, "AllAlpha"), (Stage::Beta, "AllBeta")] {
            let Some((_, on)) = pairs.iter().rev().find(|(name, _)| *name == all) else { continue };
            let gates = Gate::ALL.iter().filter(|gate| gate.stage() == stage);
            gates.for_each(|gate| features.set(*gate, *on));
        }
        for (name, on) in pairs {
            match Gate::ALL.iter().find(|gate| gate.name() == name) {
                Some(gate) => features.set(*gate, on),
                None if name == "AllAlpha" || name == "AllBeta" => {}
                None => return Err(Error::Unknown(name.to_owned())),
            }
        }
        Ok(features)
    }

    /// Returns one help line per gate, in etcd's format.
    pub(crate) fn help() -> Vec<String> {
        let line = |name: &str, stage: Stage, default: bool| {
            let stage = match stage {
                Stage::Alpha => "ALPHA",
                Stage::Beta => "BETA",
            };
            format!("{name}=true|false ({stage} - default={default})")
        };
        let features = Features::default();
        let gate_line = |gate: &Gate| line(gate.name(), gate.stage(), features.is_on(*gate));
        let mut lines: Vec<String> = Gate::ALL.iter().map(gate_line).collect();
        lines.push(line("AllAlpha", Stage::Alpha, false));
        lines.push(line("AllBeta", Stage::Beta, false));
        lines.sort();
        lines
    }
}

/// Formats the non-default gates in flag syntax.
impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gates: Vec<String> =
            self.changed().map(|gate| format!("{}={}", gate.name(), self.is_on(gate))).collect();
        f.write_str(&gates.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn enables(text: &str, names: &[&str]) {
        let features = Features::parse(text).unwrap();
        let on = Gate::ALL.iter().filter(|gate| features.is_on(**gate)).map(|gate| gate.name());
        assert_eq!(on.collect::<Vec<_>>(), names, "{text:?}");
    }

    #[track_caller]
    fn rejects(text: &str, expected: &str) {
        assert_eq!(Features::parse(text).unwrap_err().to_string(), expected);
    }

    #[test]
    fn names_and_defaults_match_etcd() {
        let expected = [
            "AllAlpha=true|false (ALPHA - default=false)",
            "AllBeta=true|false (BETA - default=false)",
            "CompactHashCheck=true|false (ALPHA - default=false)",
            "FastLeaseKeepAlive=true|false (BETA - default=true)",
            "InitialCorruptCheck=true|false (ALPHA - default=false)",
            "LeaseCheckpoint=true|false (ALPHA - default=false)",
            "LeaseCheckpointPersist=true|false (ALPHA - default=false)",
            "PriorityRequest=true|false (ALPHA - default=false)",
            "SetMemberLocalAddr=true|false (ALPHA - default=false)",
            "StopGRPCServiceOnDefrag=true|false (ALPHA - default=false)",
            "TxnModeWriteWithSharedBuffer=true|false (BETA - default=true)",
        ];
        assert_eq!(Features::help(), expected);
    }

    #[test]
    fn sets_gates_by_name_or_stage() {
        let beta = ["FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"];
        enables("", &beta);
        enables("FastLeaseKeepAlive=false", &["TxnModeWriteWithSharedBuffer"]);
        enables(" InitialCorruptCheck = T ,AllBeta=0", &["InitialCorruptCheck"]);
        enables("FastLeaseKeepAlive=true,AllBeta=false", &["FastLeaseKeepAlive"]);
        enables("AllBeta=false,FastLeaseKeepAlive=true", &["FastLeaseKeepAlive"]);
        let all = Features::parse("AllAlpha=true").unwrap();
        assert!(Gate::ALL.iter().all(|gate| all.is_on(*gate)));
    }

    #[test]
    fn rejects_invalid_gates_like_etcd() {
        rejects("Foo=true", "unrecognized feature gate: Foo");
        rejects("InitialCorruptCheck", "missing bool value for InitialCorruptCheck");
        rejects(
            "InitialCorruptCheck=x",
            "invalid value of InitialCorruptCheck=x, err: strconv.ParseBool: parsing \"x\": \
             invalid syntax",
        );
    }
}
