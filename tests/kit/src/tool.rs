//! Runs system commands such as `ip`, `nft` and `mount`.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

/// Runs a command to completion and returns its stdout.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error, which then includes its stderr.
pub fn run(name: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(name, arguments, "")
}

/// Like [`run`], but writes `input` to the command's stdin.
///
/// # Errors
/// See [`run`].
pub fn run_with_input(name: &str, arguments: &[&str], input: &str) -> Result<String> {
    let mut command = Command::new(name);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| name.to_owned())?;
    let mut stdin = child.stdin.take().context("stdin is not piped")?;
    // A command that fails early closes stdin. Its stderr is more useful than the broken pipe.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().with_context(|| name.to_owned())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{name} {}: {}", arguments.join(" "), stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the commit under test: `$COMMIT` if set, otherwise `HEAD` and the hash of the server's
/// uncommitted changes. That keeps a suite from resuming with results from before a further edit.
pub fn commit() -> String {
    let describe = || -> Result<String> {
        let head = run("git", &["rev-parse", "--short", "HEAD"])?;
        let diff = ["diff", "HEAD", "--", ":/src", ":/proto", ":/Cargo.toml", ":/Cargo.lock"];
        Ok(match run("git", &diff)?.as_str() {
            "" => head.trim().to_owned(),
            changes => {
                let hash = run_with_input("git", &["hash-object", "--stdin"], changes)?;
                format!("{} and changes {hash:.8}", head.trim())
            }
        })
    };
    let given = std::env::var("COMMIT").ok().filter(|commit| !commit.is_empty());
    given.or_else(|| describe().ok()).unwrap_or_else(|| "unknown".to_owned())
}
