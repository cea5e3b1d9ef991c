//! Synchronisation between tasks.

pub mod watch;
