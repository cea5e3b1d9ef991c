//! Compares the availability of Orrery and etcd under member failure, on one machine.
//!
//! `gap` measures the write gap when the leader is killed or stopped; `rolling` measures it during
//! a rolling restart. Each prints a table and writes JSON.

#![expect(clippy::print_stdout, reason = "prints result tables")]

mod gap;
mod rolling;

use std::path::{Path, PathBuf};

use clap::{Parser, Subcommand};
use serde::Serialize;

use testkit::{machine, members::Setup};

#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    measure: Command,
    /// Path to the etcd binary to compare with
    #[arg(long, env = "ETCD_BIN", global = true)]
    etcd: Option<PathBuf>,
    /// Output file for the JSON results
    #[arg(long, global = true)]
    out: Option<PathBuf>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

#[derive(Clone, Copy, Subcommand)]
enum Command {
    /// Measure the write gap when the leader is killed or stopped
    Gap(gap::GapArgs),
    /// Measure the write gap and failed requests during a rolling restart
    Rolling(rolling::RollingArgs),
}

/// The servers under comparison, in run order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Server {
    Orrery,
    Etcd,
}

struct Servers {
    etcd: PathBuf,
}

impl Servers {
    fn setup(&self, server: Server, members: usize) -> Setup {
        let mut setup = Setup::new(members);
        if server == Server::Etcd {
            setup.binary.clone_from(&self.etcd);
        }
        setup
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let etcd = args.etcd.ok_or_else(|| anyhow::anyhow!("--etcd or ETCD_BIN is required"))?;
    let servers = Servers { etcd };
    let _lock = machine::exclusive();
    match args.measure {
        Command::Gap(opts) => {
            let samples = gap::measure(&servers, opts).await?;
            gap::print(&samples);
            write(args.out, "gap.json", &samples)
        }
        Command::Rolling(opts) => {
            let samples = rolling::measure(&servers, opts).await?;
            write(args.out, "rolling.json", &samples)?;
            rolling::print(&samples)
        }
    }
}

fn write(out: Option<PathBuf>, name: &str, samples: &impl Serialize) -> anyhow::Result<()> {
    let path = out.unwrap_or_else(|| Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
    std::fs::write(&path, serde_json::to_vec_pretty(samples)?)?;
    println!("results: {}", path.display());
    Ok(())
}
