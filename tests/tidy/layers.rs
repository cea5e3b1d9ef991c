//! Allowed imports between the modules of one crate. Between crates, the compiler enforces what
//! each `Cargo.toml` lists. Keep in sync with ARCHITECTURE.md.

/// Each module of `base` with the modules that it may import.
pub(crate) const BASE: &[(&str, &str)] = &[
    ("types", ""),
    ("duration", ""),
    ("size", ""),
    ("version", ""),
    ("secrets", ""),
    ("sync", ""),
    ("memory", ""),
    ("proto", "types memory"),
    ("dependency", "proto"),
    ("text_encoding", ""),
    ("small_file", "text_encoding"),
    ("kubernetes", "proto"),
    ("fs", ""),
    ("encryption", "fs"),
    ("tls", "fs small_file proto dependency"),
    ("permissions", ""),
    ("panics", ""),
    ("telemetry", "types permissions panics dependency"),
    ("region", "types proto"),
    ("rate_limit", "types proto"),
    ("health", "types proto"),
    ("data_dir", "fs encryption types proto permissions"),
    ("network", "fs proto tls permissions dependency"),
    ("tool", "fs network proto tls duration secrets small_file kubernetes"),
];

/// The tables do not import each other.
pub(crate) const STORE: &[(&str, &str)] = &[
    ("alarm", ""),
    ("auth", ""),
    ("lease", ""),
    ("membership", ""),
    ("migration", ""),
    ("mvcc", ""),
];

/// Crates whose modules may import only those listed before them. Unlisted modules are shared.
pub(crate) const ORDERED: &[(&str, &str)] = &[
    (
        "node",
        "leadership queue spans requester peer_rpc health redirect proposal compaction read audit \
         auth quota encryption log_retention snapshot lease version rate_limit",
    ),
    (
        "member",
        "auto_compaction memory admin_rpc clock integrity membership election recovery admission \
         region backup status admin diagnosis bootstrap",
    ),
    ("api", "compute grpc http"),
];
