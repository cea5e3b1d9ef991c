//! Allowed imports between modules. Keep in sync with the tables in ARCHITECTURE.md.

/// Each module of `src/base` and `src/server` with the modules it may import, lowest layer first.
/// Cargo enforces crate boundaries; imports within `src/tools` are unrestricted.
pub(crate) const LAYERS: &[(&str, &str)] = &[
    ("types", ""),
    ("duration", ""),
    ("size", ""),
    ("version", ""),
    ("secrets", ""),
    ("sync", ""),
    ("memory", ""),
    ("proto", "types memory"),
    ("compute", ""),
    ("dependency", "proto"),
    ("text_encoding", ""),
    ("small_file", "text_encoding"),
    ("kubernetes", ""),
    ("fs", ""),
    ("bbolt", "fs"),
    ("encryption", "fs"),
    ("log", "types fs encryption"),
    ("tls", "fs small_file proto dependency"),
    ("permissions", ""),
    ("panics", ""),
    ("telemetry", "types permissions panics dependency"),
    ("region", "types proto"),
    ("rate_limit", "types proto"),
    ("health", "types proto"),
    ("data_dir", "fs encryption types proto permissions"),
    ("network", "fs tls permissions dependency"),
    ("tool", "fs network proto tls duration secrets small_file"),
    ("settings", "duration"),
    ("storage", "fs encryption types panics"),
    ("key_store", "storage data_dir encryption fs network small_file proto dependency"),
    ("membership", CORE_PART),
    ("lease", CORE_PART),
    ("mvcc", CORE_PART),
    ("auth", CORE_PART),
    ("alarm", CORE_PART),
    ("migration", CORE_PART),
    ("audit", "mvcc membership kubernetes storage types proto dependency"),
    (
        "state_machine",
        "audit mvcc lease auth membership alarm migration region storage types proto",
    ),
    (
        "etcd_format",
        "state_machine mvcc lease auth membership alarm bbolt encryption fs storage types proto",
    ),
    ("watch", "mvcc storage sync types proto memory"),
    (
        "raft",
        "state_machine watch sync settings storage log membership types proto \
    network tls telemetry",
    ),
    (
        "backup",
        "raft state_machine mvcc storage log encryption text_encoding secrets small_file panics \
    types proto dependency memory",
    ),
    ("source_client", "storage encryption proto network tls tool"),
    ("node", LOWER),
    ("grpc", EDGE),
    (
        "http",
        "settings grpc health sync kubernetes secrets node proto types state_machine mvcc \
    lease auth membership alarm watch tls telemetry compute memory",
    ),
    ("cli", ALL),
    ("config", ALL),
    ("lib", ALL),
];

const CORE_PART: &str = "storage types proto";
/// The edge imports core modules only for their error enums.
const EDGE: &str = "sync settings node proto types state_machine mvcc lease auth membership \
    alarm migration source_client region rate_limit watch tls telemetry compute memory";
/// Wildcard: any module.
pub(crate) const ALL: &str = "*";
/// Wildcard: any module listed earlier.
pub(crate) const LOWER: &str = "<";

/// Layers within `node`, lowest first. Each may import only earlier layers. Unlisted modules are
/// shared by all.
pub(crate) const NODE_LAYERS: &str = "\
    leadership queue spans requester peer_rpc health redirect \
    proposal compaction read auto_compaction audit auth \
    quota encryption memory log_retention snapshot lease version admin_rpc clock integrity \
    membership election recovery migration rate_limit admission region backup status admin \
    diagnosis bootstrap";
