//! All HTTP routes of a member. A lint compares them with the code, and the memory stress test
//! requests each.

/// Routes whose handlers take every request through admission.
pub const ADMITTED: &[&str] = &["/ui", "/ui/", "/ui/history", "/ui/keys", "/v3/", "/v3/{*path}"];

/// Unauthenticated routes, as in etcd. They are read-only and expose no keys.
pub const PUBLIC: &[&str] = &[
    "/version",
    "/metrics",
    "/health",
    "/{endpoint}",
    "/{endpoint}/{}",
    "/debug/vars",
    "/debug/pprof/",
    "/debug/pprof/{name}",
    "/debug/pprof/cmdline",
    "/debug/pprof/threadcreate",
    "/debug/requests",
    "/debug/events",
];
