//! In-process tests of the log, the store and the state machine, without a network.

mod commands;
mod error_texts;
mod log_faults;
mod state_properties;
