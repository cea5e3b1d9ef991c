//! The options of a command that only needs a cluster and an output format.

use clap::Args;

use orrery_cli::{Output, client::Connection};

// clap would show a doc comment as help.
#[derive(Debug, Args)]
pub(super) struct Target {
    #[command(flatten)]
    pub(super) output: Output,

    #[command(flatten, next_help_heading = "Connection options")]
    pub(super) connection: Connection,
}
