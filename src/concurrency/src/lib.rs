//! What keeps one task from blocking or ending the others: a watch channel without locks, panic
//! containment, and bounded calls to things outside the process.

pub mod dependency;
pub mod panics;
pub mod watch;
