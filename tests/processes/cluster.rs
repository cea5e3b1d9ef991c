//! Fault tests with real processes on loopback: members are killed, paused and lose power while
//! clients write.
//!
//! `ORRERY_BIN` selects the server under test. Tests of shared behaviour also pass on etcd.
//! `ORRERY_FAULT_ROUNDS` sets how often each fault is repeated.

mod address_change;
mod auto_bootstrap;
mod big_restart;
mod cancelled;
mod capacity;
mod check;
mod connection_limit;
mod corruption;
mod data_dir;
mod discovery;
mod divergence;
mod first_start;
mod force_new_cluster;
mod fragments;
mod full_disk;
mod health;
mod http_limits;
mod invalid_requests;
mod kills;
mod large_deletions;
mod leases;
mod limits;
pub(crate) mod listed;
mod lists;
mod membership;
mod memory;
mod no_leader;
mod peer_ca;
mod permissions;
mod power_loss;
mod read_modes;
mod restarts;
mod restore;
mod space;
mod stalls;
mod terms;
mod timing;
mod traffic;
mod wanted_members;
mod watchers;
mod weak_keys;

use orrery_testkit::members;
