//! `orrery members`: sets the list of wanted members, and waits until the others are removed.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Parser, Subcommand};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use orrery_cli::{
    Format, Invocation, Output,
    client::{Connection, TokenAuth, duration, log_in, rpc_failure},
    failure::{self, Exit, Failure, failed},
    parse,
};
use orrery_input::small_file;
use orrery_proto::care::{SetMembersRequest, SetMembersResponse, care_client::CareClient};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for one attempt. A member waits up to 4 s for the leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// Manage the list of wanted members. `orrery status` shows it.
#[derive(Debug, Parser)]
#[command(name = "orrery members", disable_help_subcommand = true)]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// How long to retry while the cluster is unavailable, and to wait for removals.
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "1m")]
    timeout: Duration,

    #[command(flatten, next_help_heading = "Connection options")]
    connection: Connection,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set the wanted members. All others are removed and cannot join; they may be stopped when the
    /// command returns. A removed member that runs with --members returns once it is wanted again.
    Set(Set),
    /// Clear the list, so that any member may join.
    Clear,
}

#[derive(Debug, Args)]
struct Set {
    /// Names of the wanted members.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<String>,

    /// Only report what would change.
    #[arg(long)]
    dry_run: bool,

    /// Store no list unless one is stored already, or a member must be removed, readmitted, or
    /// added to a restored cluster.
    #[arg(long)]
    if_needed: bool,

    /// The previous --members-file. If all of its members are still wanted, try only once and
    /// succeed even if the cluster is unavailable.
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
}

/// The outcome of a failed attempt.
enum AttemptError {
    /// Another endpoint or a later attempt may succeed.
    Unavailable(Failure),
    Permanent(Failure),
}

/// Runs the command. `arguments` must start with `members`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(failed)?.block_on(arguments.connection.with_timeout(arguments.run()))
        }
    }))
}

impl Arguments {
    async fn run(&self) -> Result<String, Failure> {
        let (req, is_optional) = match &self.command {
            Command::Clear => (SetMembersRequest::default(), false),
            Command::Set(Set { names, dry_run, if_needed, previous }) => {
                let dropped = previous.as_deref().map(|path| dropped(path, names)).transpose()?;
                let keeps_all = dropped.is_some_and(|dropped| dropped.is_empty());
                let (names, if_needed, dry_run) = (names.clone(), *if_needed, *dry_run);
                (SetMembersRequest { names, if_needed, dry_run }, keeps_all)
            }
        };
        let (deadline, mut removed) = (Instant::now() + self.timeout, Vec::new());
        let mut new_format = None;
        loop {
            let failure = match self.call(&req).await {
                Ok(resp) if !resp.refusal.is_empty() => return Err(failed(resp.refusal)),
                Ok(resp) => {
                    removed.extend(resp.removing.iter().cloned());
                    if resp.new_format != 0 && new_format.replace(resp.new_format).is_none() {
                        let format = orrery_proto::Format::from_wire(resp.new_format);
                        eprintln!("Warning: {}.", format.notice());
                    }
                    if resp.is_complete || req.dry_run {
                        return Ok(self.report(&req, removed, &resp));
                    }
                    failed(format!(
                        "timed out; keep these members running until they are removed: {}; \
                         `orrery status` shows why",
                        resp.removing.join(", ")
                    ))
                }
                Err(AttemptError::Permanent(failure)) if !is_optional => return Err(failure),
                Err(AttemptError::Unavailable(failure) | AttemptError::Permanent(failure)) => {
                    if is_optional && removed.is_empty() {
                        eprintln!("Warning: the wanted members were not set: {}", failure.message);
                        return Ok(String::new());
                    }
                    failure
                }
            };
            if Instant::now() >= deadline {
                return Err(failure);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tries each endpoint in turn. Any of them may be a learner, or may have just been removed.
    async fn call(&self, req: &SetMembersRequest) -> Result<SetMembersResponse, AttemptError> {
        let mut last = failed("no endpoints available");
        for endpoint in self.connection.endpoints() {
            match timeout(ATTEMPT_TIMEOUT, self.call_endpoint(endpoint, req)).await {
                Ok(Err(AttemptError::Unavailable(failure))) => last = failure,
                Ok(result) => return result,
                Err(_) => last = Failure::new(Exit::Interrupted, "context deadline exceeded"),
            }
        }
        Err(AttemptError::Unavailable(last))
    }

    async fn call_endpoint(
        &self,
        endpoint: &str,
        req: &SetMembersRequest,
    ) -> Result<SetMembersResponse, AttemptError> {
        // Failures with the generic exit status are about flags and files.
        let channel =
            self.connection.dial(endpoint).await.map_err(|failure| match failure.exit {
                Exit::Error => AttemptError::Permanent(failure),
                _ => AttemptError::Unavailable(failure),
            })?;
        let login = self.connection.login().map_err(AttemptError::Permanent)?;
        let classify = |status: tonic::Status| match status.code() {
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => {
                AttemptError::Permanent(rpc_failure(status))
            }
            // The member may be about to be upgraded.
            Code::Unimplemented => AttemptError::Unavailable(Failure::new(
                Exit::BadFeature,
                "--endpoints must point to an Orrery release that supports wanted members, and \
                 the leader must run one too",
            )),
            _ => AttemptError::Unavailable(rpc_failure(status)),
        };
        let token = log_in(channel.clone(), login).await.map_err(classify)?;
        let user = TokenAuth::new(token).map_err(AttemptError::Permanent)?;
        let resp = CareClient::with_interceptor(channel, user).set_members(req.clone()).await;
        resp.map(tonic::Response::into_inner).map_err(classify)
    }

    fn report(
        &self,
        req: &SetMembersRequest,
        mut removed: Vec<String>,
        resp: &SetMembersResponse,
    ) -> String {
        removed.sort();
        removed.dedup();
        if self.output.format == Format::Json {
            let (wanted, missing, dry_run) = (&req.names, &resp.missing, req.dry_run);
            let json = json!({ "wanted": wanted, "removed": removed, "missing": missing, "dryRun": dry_run });
            return format!("{json:#}\n");
        }
        let lines = [
            ("Wanted", &req.names),
            (if req.dry_run { "Would remove" } else { "Removed" }, &removed),
            ("Not members yet", &resp.missing),
        ];
        let lines = lines.into_iter().filter(|(_, names)| !names.is_empty());
        match req.names.is_empty() {
            true => "Any member may join.\n".to_owned(),
            false => {
                lines.map(|(label, names)| format!("{label}: {}\n", names.join(", "))).collect()
            }
        }
    }
}

/// Returns the members of the `--members-file` at `path` that `names` lacks.
pub(crate) fn dropped(path: &Path, names: &[String]) -> Result<Vec<String>, Failure> {
    let text = small_file::read_text(path);
    let text = text.map_err(|error| failed(format!("--previous {}: {error}", path.display())))?;
    let listed = small_file::words(&text).map(|word| word.split('=').next().unwrap_or(word));
    Ok(listed.map(str::to_owned).filter(|name| !names.contains(name)).collect())
}
