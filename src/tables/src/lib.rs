//! The replicated tables: keys, leases, users, members, alarms and migrations.
//!
//! Each module encodes the rows of one subject, and imports none of the others. The commands that
//! change several of them together are in `state_machine`.

pub mod alarm;
pub mod auth;
pub mod lease;
pub mod membership;
pub mod migration;
pub mod mvcc;
