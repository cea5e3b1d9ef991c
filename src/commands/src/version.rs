//! `orrery version`.

use std::{ffi::OsString, process::ExitCode};

use clap::Parser;
use serde_json::json;

use orrery_api::grpc;
use orrery_cli::{Format, Invocation, Output, failure, parse};
use orrery_server::config;

/// Show the Orrery version and the etcd API version that it implements.
#[derive(Debug, Parser)]
#[command(name = "orrery version")]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,
}

/// Runs the command. `args` must start with `version`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(args).map(|parsed| match parsed {
        Invocation::Print(text) => text,
        Invocation::Run(args) if args.output.format == Format::Table => config::version(),
        Invocation::Run(_) => format!("{:#}\n", json()),
    }))
}

/// Returns the versions and the newest formats that this binary supports.
pub(super) fn json() -> serde_json::Value {
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "commit": orrery_cli::version::commit(),
        "etcdVersion": grpc::version::SERVER,
        "commandFormat": orrery_proto::Format::NEWEST.0,
        "storeFormat": orrery_storage::Format::NEWEST as u32,
    })
}
