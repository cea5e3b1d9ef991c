//! Allowed imports between the modules of one crate. Between crates, the compiler enforces what
//! each `Cargo.toml` lists. Keep in sync with ARCHITECTURE.md.

/// The crate whose modules do not import each other at all.
pub(crate) const FLAT: &str = "tables";

/// Crates whose modules may import only those listed before them. Unlisted modules are shared.
pub(crate) const ORDERED: &[(&str, &str)] = &[
    (FLAT, "alarm auth lease membership migration mvcc"),
    (
        "requests",
        "leadership queue spans requester peer_rpc health redirect proposal compaction read audit \
         auth quota snapshot lease version rate_limit",
    ),
    (
        "member",
        "auto_compaction memory encryption log_retention admin_rpc clock integrity membership \
         election recovery admission region backup status admin diagnosis bootstrap",
    ),
    ("api", "compute turns memory grpc http"),
];
