//! `snapshot save`: downloads a snapshot from a member, like `etcdctl snapshot save`.

use std::{
    io::{self, Write},
    path::Path,
};

use clap::Args;
use tonic::{Request, metadata::MetadataValue, transport::Channel};

use orrery_api::grpc::{ALLOW_STALE_HEADER, LOGIN_HEADER};
use orrery_cli::{
    client::{Connection, interrupted, rpc_failure},
    failure::{Exit, Failure, failed},
    progress::Progress,
};
use orrery_fs::{AtomicFile, IfExists, io_message};
use orrery_proto::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};

/// Length of the trailing digest. A complete snapshot is a multiple of 512 bytes plus this.
const DIGEST_BYTES: u64 = 32;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the snapshot file to write.
    #[arg(value_name = "FILE")]
    files: Vec<String>,

    /// Save the member's own state even if no quorum confirms it. The snapshot may then lack
    /// acknowledged writes.
    #[arg(long)]
    allow_stale: bool,

    #[command(flatten)]
    connection: Connection,
}

pub(super) fn run(args: Arguments) -> Result<String, Failure> {
    let [file] = args.files.as_slice() else {
        let message = "snapshot save expects one argument <filename>";
        return Err(Failure::new(Exit::BadArguments, message));
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let download = save(&args, Path::new(file));
    let version = runtime.block_on(args.connection.with_timeout(download))?;
    let mut text = format!("Snapshot saved at {file}\n");
    if !version.is_empty() {
        text.push_str(&format!("Server version {version}\n"));
    }
    if args.allow_stale {
        text.push_str("No quorum was asked, so the snapshot may lack acknowledged writes\n");
    }
    Ok(text)
}

/// Saves the snapshot and returns the version that the member reports.
async fn save(args: &Arguments, file: &Path) -> Result<String, Failure> {
    let channel = connect(&args.connection).await?;
    let part = file.with_added_extension("part");
    let (from, to) = (part.display(), file.display());
    let mut temp = AtomicFile::create(&part, 0o600)
        .map_err(|error| interrupted(format!("could not open {from} ({})", io_message(&error))))?;
    let mut request = Request::new(SnapshotRequest {});
    let metadata = request.metadata_mut();
    if args.allow_stale {
        metadata.insert(ALLOW_STALE_HEADER, MetadataValue::from_static("true"));
        if let Some((user, password)) = args.connection.login()? {
            let login = MetadataValue::from_bytes(format!("{user}:{password}").as_bytes());
            metadata.insert_bin(LOGIN_HEADER, login);
        }
    } else if let Some(token) = args.connection.token(channel.clone()).await? {
        metadata.insert("token", token);
    }
    let resp = MaintenanceClient::new(channel).snapshot(request).await;
    let mut stream = resp.map_err(rpc_failure)?.into_inner();
    let (mut version, mut bytes) = (String::new(), 0);
    let mut progress = Progress::new("saving");
    let write_error = |error: io::Error| interrupted(format!("could not write snapshot: {error}"));
    while let Some(message) = stream.message().await.map_err(rpc_failure)? {
        version = message.version;
        temp.file.write_all(&message.blob).map_err(write_error)?;
        bytes += message.blob.len() as u64;
        progress.set(bytes, bytes + message.remaining_bytes);
    }
    // Sync before the commit, because etcdctl reports this failure separately.
    let synced = temp.file.sync_all();
    synced.map_err(|error| interrupted(format!("could not fsync snapshot: {error}")))?;
    if bytes % 512 != DIGEST_BYTES {
        return Err(interrupted(format!("sha256 checksum not found [bytes: {bytes}]")));
    }
    let renamed = temp.commit(file, IfExists::Replace, drop);
    renamed.map_err(|error| interrupted(format!("could not rename {from} to {to} ({error})")))?;
    Ok(version)
}

async fn connect(connection: &Connection) -> Result<Channel, Failure> {
    match connection.endpoints().as_slice() {
        [endpoint] => connection.dial(endpoint).await,
        _ => Err(interrupted(format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            connection.redacted_endpoints().join(" ")
        ))),
    }
}
