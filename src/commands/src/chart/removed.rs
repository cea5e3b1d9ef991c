//! Guards the shrinking of a cluster that has several releases. Their jobs remove no member, since
//! a release with outdated values would remove those that another has added.

use std::path::Path;

use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::{Failure, failed},
};
use orrery_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};

/// # Errors
/// Fails unless the members that are in `previous` and not in `names` are known to be removed.
pub(super) async fn check(
    connection: &Connection,
    previous: &Path,
    names: &[String],
) -> Result<String, Failure> {
    let mut dropped = crate::members::dropped(previous, names)?;
    if !dropped.is_empty() {
        let channel = connection.dial_any().await?;
        let user = connection.interceptor(channel.clone()).await?;
        let mut client = ClusterClient::with_interceptor(channel, user);
        let list = client.member_list(MemberListRequest { linearizable: true }).await;
        let members = list.map_err(rpc_failure)?.into_inner().members;
        dropped.retain(|name| members.iter().any(|member| member.name == *name));
    }
    match dropped.is_empty() {
        true => Ok("The list drops no member.\n".to_owned()),
        false => Err(failed(format!(
            "the cluster still has {}; first run `orrery members set {}`",
            dropped.join(", "),
            orrery_types::shell::quote(names.join(","))
        ))),
    }
}
