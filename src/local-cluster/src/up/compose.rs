//! `up --compose`: runs the members and the WAN emulator as Docker Compose containers. The cluster
//! directory is mounted at its host path, so flags differ from process mode only in addresses.

use std::{
    ffi::OsString,
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use tokio::time::sleep;

use super::launch;
use crate::cluster_dir::{self, ClusterDir, Container, NETWORK, State, capture, engine};

/// Base image for hosts whose OS release has no known image.
const DEFAULT_IMAGE: &str = "debian:bookworm-slim";

/// Path of the binary inside the image.
const BINARY: &str = "/usr/local/bin/orrery";

/// Interval between container liveness checks. Each check spawns a process.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A Compose service.
struct Service {
    name: String,
    arguments: Vec<OsString>,
    proxy: Option<String>,
    /// Published on 127.0.0.1 under the same port numbers.
    ports: Vec<u16>,
    /// The only directories mounted writable.
    writable_dirs: Vec<PathBuf>,
}

/// Checks that Docker and Compose are available.
///
/// # Errors
/// Fails with a message that names the missing component.
pub(super) fn check() -> anyhow::Result<()> {
    engine(["version", "--format={{.Server.Version}}"]).context("--compose requires Docker")?;
    compose().context("--compose").map(drop)
}

/// Returns a `docker compose` command, falling back to the legacy `docker-compose`.
fn compose() -> anyhow::Result<Command> {
    if engine(["compose", "version"]).is_ok() {
        let mut command = Command::new("docker");
        command.arg("compose");
        return Ok(command);
    }
    let is_installed = capture(Command::new("docker-compose").arg("version")).is_ok();
    ensure!(is_installed, "neither `docker compose` nor docker-compose was found");
    Ok(Command::new("docker-compose"))
}

/// Returns a Compose command for this cluster's project.
fn project(output: &ClusterDir, state: &State) -> anyhow::Result<Command> {
    let mut command = compose()?;
    command.arg("--project-name").arg(&state.deployment);
    command.arg("--file").arg(output.path(cluster_dir::COMPOSE)).stdin(Stdio::null());
    Ok(command)
}

/// Returns the container that runs service `name`.
pub(super) fn container(state: &State, name: &str) -> Container {
    Container { container: format!("{}-{name}", state.deployment) }
}

/// Starts the named services without touching the others.
pub(super) fn start(output: &ClusterDir, state: &State, names: &[String]) -> anyhow::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    for name in names.iter().filter(|name| *name != NETWORK) {
        let data = output.path(cluster_dir::DATA).join(name);
        let result = DirBuilder::new().recursive(true).mode(0o700).create(&data);
        result.with_context(|| data.display().to_string())?;
    }
    output.write(cluster_dir::COMPOSE, &compose_file(output, state)?)?;
    if engine(["image", "inspect", "--format=there", &state.deployment]).is_err() {
        build(output, state)?;
    }
    for name in names {
        let record = format!("{}/{name}.json", cluster_dir::RUNNING);
        output.write_json(&record, &container(state, name))?;
    }
    let mut command = project(output, state)?;
    command.args(["up", "--detach", "--no-build", "--no-recreate"]).args(names);
    capture(&mut command).map(drop)
}

/// Recreates the WAN emulator's container to publish ports on 127.0.0.1 for joining members. This
/// resets all inter-region connections.
pub(super) fn recreate_network(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    output.write(cluster_dir::COMPOSE, &compose_file(output, state)?)?;
    let mut command = project(output, state)?;
    command.args(["up", "--detach", "--no-build", "--no-deps", "--force-recreate", NETWORK]);
    capture(&mut command).map(drop)
}

/// Stops and removes all containers and the image.
pub(crate) fn down(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let mut command = project(output, state)?;
    capture(command.args(["down", "--timeout=30", "--remove-orphans"]))?;
    // The image may still be in use elsewhere.
    let _ = engine(["image", "rm", state.deployment.as_str()]);
    Ok(())
}

/// Waits until one of the named containers exits, and returns an error with its last log line.
pub(super) async fn wait_any_exit(
    output: &ClusterDir,
    state: &State,
    names: &[String],
) -> anyhow::Error {
    loop {
        sleep(POLL_INTERVAL).await;
        for name in names {
            if matches!(output.running(name), Ok(None)) && !state.is_leaving(name) {
                let logs = container(state, name).log_tail();
                return anyhow!("{name} exited during startup: {}", launch::last_line(&logs));
            }
        }
    }
}

/// Builds an image containing the current binary, on the base image it was most likely built for.
fn build(output: &ClusterDir, state: &State) -> anyhow::Result<()> {
    let dir = output.path(cluster_dir::IMAGE);
    let context = || dir.display().to_string();
    fs::create_dir_all(&dir).with_context(context)?;
    let copy = dir.join("orrery");
    fs::copy(orrery_cli::current_exe(), &copy).with_context(context)?;
    // Debug info can be most of the binary, and containers do not need it.
    let _ = capture(Command::new("strip").arg("--strip-debug").arg(&copy));
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let text = format!("FROM {}\nCOPY orrery {BINARY}\n", base_image(&release));
    output.write(format!("{}/Dockerfile", cluster_dir::IMAGE), &text)?;
    let arguments = ["build", "--quiet", "--tag", state.deployment.as_str()].map(OsString::from);
    let result = engine(arguments.into_iter().chain([dir.clone().into_os_string()]));
    result.context("failed to build the image").map(drop)
}

/// Returns the image of the host's OS release, which has the same shared libraries.
fn base_image(release: &str) -> String {
    let value = |name: &str| {
        let line = release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        line.map(|value| value.trim_matches('"')).filter(|value| !value.is_empty())
    };
    match (value("ID"), value("VERSION_CODENAME"), value("VERSION_ID")) {
        (Some("debian"), Some(name), _) => format!("debian:{name}-slim"),
        (Some("ubuntu"), _, Some(number)) => format!("ubuntu:{number}"),
        _ => DEFAULT_IMAGE.to_owned(),
    }
}

fn services(output: &ClusterDir, state: &State) -> Vec<Service> {
    let proxies = state.ports.proxies.iter().copied();
    let network = Service {
        name: NETWORK.to_owned(),
        arguments: launch::arguments(output, state, NETWORK),
        proxy: None,
        ports: proxies.chain(state.ports.relays.iter().map(|relay| relay.port)).collect(),
        writable_dirs: vec![output.dir().to_owned()],
    };
    let members = state.plan.members.iter().zip(&state.ports.members);
    let members = members.map(|(member, ports)| Service {
        name: member.name.clone(),
        arguments: launch::arguments(output, state, &member.name),
        proxy: launch::proxy(state, &member.name),
        ports: vec![ports.client],
        writable_dirs: std::iter::once(output.path(cluster_dir::DATA).join(&member.name))
            .chain(state.backs_up(member).then(|| output.path(cluster_dir::BACKUP)))
            .collect(),
    });
    std::iter::once(network).chain(members).collect()
}

/// Renders a human-readable Compose file.
fn compose_file(output: &ClusterDir, state: &State) -> anyhow::Result<String> {
    let dir = output.dir().to_str().context("--output is not valid UTF-8")?;
    let owner = fs::metadata(dir).with_context(|| dir.to_owned())?;
    let owner = format!("{}:{}", owner.uid(), owner.gid());
    let mut text = String::from("# Generated by orrery up --compose.\nservices:\n");
    for service in services(output, state) {
        text.push_str(&service.to_yaml(dir, &state.deployment, &owner));
    }
    Ok(text)
}

impl Service {
    fn to_yaml(&self, dir: &str, deployment: &str, owner: &str) -> String {
        let Service { name, arguments, proxy, ports, writable_dirs } = self;
        let arguments = arguments.iter().map(|argument| argument.to_string_lossy().into_owned());
        let mut text = format!("  {name}:\n");
        let mut line = |line: String| text.push_str(&format!("    {line}\n"));
        line(format!("image: {deployment}"));
        line(format!("container_name: {deployment}-{name}"));
        line(format!("user: {}", quote(owner)));
        line(format!("working_dir: {}", quote(dir)));
        line("command:".to_owned());
        for argument in std::iter::once(BINARY.to_owned()).chain(arguments) {
            line(format!("  - {}", quote(&argument)));
        }
        if let Some(proxy) = proxy {
            line(format!("environment: {{HTTPS_PROXY: {}}}", quote(proxy)));
            line(format!("depends_on: [{NETWORK}]"));
        }
        let ports = ports.iter().map(|port| format!("\"127.0.0.1:{port}:{port}\""));
        line(format!("ports: [{}]", ports.collect::<Vec<_>>().join(", ")));
        line("volumes:".to_owned());
        let bind = |path: &str, options: &str| {
            let path = quote(path);
            format!("  - {{type: bind, source: {path}, target: {path}{options}}}")
        };
        if !writable_dirs.iter().any(|writable| writable == Path::new(dir)) {
            line(bind(dir, ", read_only: true"));
        }
        for writable in writable_dirs {
            line(bind(&writable.to_string_lossy(), ""));
        }
        line("stop_grace_period: 30s".to_owned());
        text
    }
}

/// Quotes `text` so that neither YAML nor Compose interprets it.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('$', "$$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_image_matches_host_release() {
        #[track_caller]
        fn check(release: &str, expected: &str) {
            assert_eq!(base_image(release), expected);
        }
        check("ID=debian\nVERSION_CODENAME=trixie\nVERSION_ID=\"13\"\n", "debian:trixie-slim");
        check("VERSION_ID=\"24.04\"\nVERSION_CODENAME=noble\nID=ubuntu\n", "ubuntu:24.04");
        check("ID=fedora\nVERSION_ID=42\n", DEFAULT_IMAGE);
        check("", DEFAULT_IMAGE);
    }

    #[test]
    fn quote_escapes_yaml_and_interpolation() {
        assert_eq!(quote(r#"/a b/"c"$HOME"#), r#""/a b/\"c\"$$HOME""#);
    }
}
