//! Task synchronisation primitives.

pub mod watch;
