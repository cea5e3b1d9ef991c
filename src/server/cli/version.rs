//! `orrery version`.

use std::{ffi::OsString, process::ExitCode};

use clap::Parser;
use serde_json::json;

use crate::{config, grpc, storage};
use base::{
    tool::{Format, Output, Parsed, failure, parse},
    types,
};

/// Show the version of this program, and that of the etcd API that it serves.
#[derive(Debug, Parser)]
#[command(name = "orrery version")]
struct Arguments {
    #[command(flatten)]
    output: Output,
}

/// `arguments` begin with the word `version`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::end(parse(arguments).map(|parsed| match parsed {
        Parsed::Print(text) => text,
        Parsed::Run(Arguments { output }) if output.format == Format::Table => config::version(),
        Parsed::Run(_) => format!("{:#}\n", json()),
    }))
}

/// The versions, and the newest formats that this program knows.
pub(super) fn json() -> serde_json::Value {
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "etcdVersion": grpc::version::SERVER,
        "commandFormat": types::Format::NEWEST.0,
        "storeFormat": storage::Format::NEWEST as u32,
    })
}
