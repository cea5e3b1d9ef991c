//! Changes a cluster's rate limits, for `orrery rate-limit set` and `orrery up`.

mod change;
mod file;

use std::collections::BTreeSet;

use tonic::{Code, Status};

pub use self::{
    change::{Change, Flags},
    file::check_duplicates,
};
use crate::{
    client::{Connection, rpc_failure},
    failure::{Exit, Failure, failed},
};
use orrery_proto::{
    etcdserverpb::{AuthUserListRequest, auth_client::AuthClient},
    throughput::{
        Budgets, BudgetsSet, ThroughputResponse, ThroughputShowRequest,
        throughput_client::ThroughputClient,
    },
};

/// Maximum attempts at a change that conflicts with concurrent updates.
const ATTEMPTS: usize = 10;

/// Applies `change`, if any, and returns the active configuration and usage.
pub async fn apply(
    connection: &Connection,
    change: Option<&Change>,
) -> Result<ThroughputResponse, Failure> {
    let channel = connection.dial_any().await?;
    let user = connection.interceptor(channel.clone()).await?;
    let mut auth = AuthClient::with_interceptor(channel.clone(), user.clone());
    let mut client =
        ThroughputClient::with_interceptor(channel, user).max_decoding_message_size(usize::MAX);
    for _ in 0..ATTEMPTS {
        let resp = client.show(ThroughputShowRequest {}).await.map_err(to_failure)?.into_inner();
        let BudgetsSet { budgets, version, .. } = resp.in_force.clone().unwrap_or_default();
        let before = budgets.unwrap_or_default();
        let after = change.map_or_else(|| Ok(before.clone()), |c| c.apply(before.clone()))?;
        if after == before {
            return Ok(resp);
        }
        let users = |b: &Budgets| b.containers.iter().flat_map(|c| c.users.clone()).collect();
        let [old, new]: [BTreeSet<String>; 2] = [&before, &after].map(users);
        if new != old
            && let Ok(list) = auth.user_list(AuthUserListRequest {}).await
        {
            for name in new.difference(&old).filter(|name| !list.get_ref().users.contains(name)) {
                crate::eprintln!("Warning: there is no user {name:.100} yet.");
            }
        }
        match client.set(BudgetsSet { budgets: Some(after), version, counted: None }).await {
            Err(status) if status.code() == Code::Aborted => {}
            set => {
                let resp = set.map_err(to_failure)?.into_inner();
                if resp.new_format != 0 {
                    let format = orrery_proto::Format::from_wire(resp.new_format);
                    crate::eprintln!("Warning: {}.", format.notice());
                }
                return Ok(resp);
            }
        }
    }
    Err(failed("too many concurrent changes to the rate limits"))
}

fn to_failure(status: Status) -> Failure {
    match status.code() {
        Code::FailedPrecondition => failed(status.message()),
        Code::Unimplemented => Failure::new(
            Exit::BadFeature,
            "--endpoints must point to an Orrery release that supports rate limits",
        ),
        _ => rpc_failure(status),
    }
}
