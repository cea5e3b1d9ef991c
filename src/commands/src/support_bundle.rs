//! `orrery support-bundle`: one archive with the state of a cluster, for a bug report.

use std::{ffi::OsString, io, path::PathBuf, process::ExitCode};

use clap::Parser;
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use tokio::time::timeout;

use crate::status::{Target, collect, screen};
use orrery_cli::{
    Invocation,
    failure::{self, Failure, failed},
};
use orrery_diagnosis::Code;
use orrery_fs::{AtomicFile, IfExists};

/// Write an archive with the cluster's status, and each member's report and metrics. It has the
/// names and addresses of members and tenants, and the names of flags, but no value, credential or
/// log. Needs no quorum.
#[derive(Debug, Parser)]
#[command(name = "orrery support-bundle")]
pub(super) struct Arguments {
    /// The archive to create, or - for standard output [default: orrery-support-TIME.tar.gz].
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    #[command(flatten)]
    target: Target,
}

/// Runs the command. `arguments` must start with `support-bundle`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(orrery_cli::parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(),
    }))
}

impl Arguments {
    fn run(mut self) -> Result<String, Failure> {
        let runtime = self.target.prepare()?;
        let files = runtime.block_on(contents(&self.target));
        runtime.shutdown_background();
        let (files, now) = (files?, chrono::Utc::now());
        let name = format!("orrery-support-{}", now.format("%Y%m%dT%H%M%SZ"));
        let path = self.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
        let time = now.timestamp().unsigned_abs();
        if path.as_os_str() == "-" {
            return archive(io::stdout(), &name, time, &files)
                .map(|()| String::new())
                .map_err(failed);
        }
        let temp = path.with_added_extension(format!("{}.part", std::process::id()));
        let written = AtomicFile::create(&temp, 0o600).and_then(|temp| {
            archive(&temp.file, &name, time, &files)?;
            temp.commit(&path, IfExists::Fail, drop)
        });
        written.map_err(|error| failed(format!("{}: {error}", path.display())))?;
        Ok(format!("Wrote {} with {} files.\n", path.display(), files.len()))
    }
}

/// Returns the names and contents of the files.
async fn contents(target: &Target) -> Result<Vec<(String, String)>, Failure> {
    let collect::Collected { observation, mut endpoints } = collect::collect(target).await?;
    let health = observation.assess();
    for member in health.members.iter().filter(|member| member.release.is_none()) {
        eprintln!("Warning: the bundle has no report of {}.", member.name);
    }
    let is_omission = |code| [Code::ChecksSkipped, Code::NoMember].contains(&code);
    for finding in health.findings.iter().filter(|finding| is_omission(finding.code)) {
        eprintln!("Warning: {}", finding.message);
    }
    let mut files = vec![
        ("status.txt".to_owned(), screen::render(&health, true)),
        ("status.json".to_owned(), format!("{:#}\n", serde_json::json!(health))),
        ("tool-version.txt".to_owned(), orrery_cli::version::full() + "\n"),
        ("failed-endpoints.txt".to_owned(), format!("{:#?}\n", observation.failures)),
        ("migrations.txt".to_owned(), format!("{:#?}\n", observation.migrations)),
    ];
    for report in &observation.reports {
        files.push((format!("members/{:x}/report.txt", report.id), format!("{report:#?}\n")));
    }
    endpoints.sort();
    endpoints.dedup_by_key(|(id, _)| *id);
    let metrics = async |(id, url): &(u64, String)| {
        let page = match timeout(target.timeout, target.connection.get(url, "/metrics")).await {
            Ok(Ok((_, page))) => page,
            Ok(Err(error)) => format!("# {error}\n"),
            Err(_) => "# timed out\n".to_owned(),
        };
        (format!("members/{id:x}/metrics.txt"), page)
    };
    files.extend(join_all(endpoints.iter().map(metrics)).await);
    Ok(files)
}

/// Writes a gzipped tar file with `files` in the directory `dir`. `time` is in Unix seconds.
fn archive(
    out: impl io::Write,
    dir: &str,
    time: u64,
    files: &[(String, String)],
) -> io::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(time);
        tar.append_data(&mut header, format!("{dir}/{name}"), content.as_bytes())?;
    }
    tar.into_inner()?.finish()?.flush()
}
