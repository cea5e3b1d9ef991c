//! Client for the election `Observe` stream.

use orrery_proto::v3electionpb::{LeaderRequest, LeaderResponse, election_client::ElectionClient};
use tokio::sync::mpsc;
use tonic::Status;

use super::auth::Connection;

/// Streams an election's leaders. Runs in a task, because a server may not send even the headers
/// before there is a leader.
pub(crate) fn observe(
    mut client: ElectionClient<Connection>,
    request: LeaderRequest,
) -> mpsc::Receiver<Result<LeaderResponse, Status>> {
    let (sender, leaders) = mpsc::channel(16);
    tokio::spawn(async move {
        let forward = async {
            let mut stream = match client.observe(request).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => return drop(sender.send(Err(status)).await),
            };
            while let Some(leader) = stream.message().await.transpose() {
                drop(sender.send(leader).await);
            }
        };
        // The server's watcher must end with the case, because later cases count watchers.
        tokio::select! {
            () = forward => {}
            () = sender.closed() => {}
        }
    });
    leaders
}
