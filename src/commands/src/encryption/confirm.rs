//! `orrery encryption confirm`: says when old master keys may be removed.
//!
//! The operator names the key to keep rather than the one to remove, so that a mistyped name or a
//! silent member can only make the command fail.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Cluster, MemberState, POLL_INTERVAL, members};
use orrery_cli::{
    Format,
    client::rpc_failure,
    failure::{Failure, failed},
};
use orrery_key_store::MasterKeys;
use orrery_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};

/// Waits until every member needs only one of `keys`, and returns the output.
///
/// # Errors
/// Fails after `timeout`, naming each member that has not confirmed, and without a quorum.
pub(super) async fn run(
    cluster: &Cluster,
    keys: &[String],
    timeout: Duration,
    format: Format,
) -> Result<String, Failure> {
    let (start, mut names) = (Instant::now(), Vec::new());
    for key in keys {
        names.push(resolve(key).await?);
    }
    // A member that lags may not know of a new one.
    let mut client = ClusterClient::new(cluster.session.clone());
    client.member_list(MemberListRequest { linearizable: true }).await.map_err(rpc_failure)?;
    let confirmed = loop {
        let waited_ms = start.elapsed().as_millis() as u64;
        let members = members(cluster).await?;
        let objections: Vec<_> =
            members.iter().filter_map(|m| objection(m, &names, waited_ms)).collect();
        if objections.is_empty() {
            // A plugin's URL does not say which of its key versions is meant.
            names.extend(members.iter().filter_map(|m| m.status.sufficient_keys.first().cloned()));
            names.sort();
            names.dedup();
            break Vec::from_iter(members.into_iter().map(|member| member.name));
        }
        if start.elapsed() >= timeout {
            return Err(failed(format!("keep all master keys: {}", objections.join("; "))));
        }
        sleep(POLL_INTERVAL).await;
    };
    Ok(match format {
        Format::Json => format!("{:#}\n", json!({ "keep": names, "members": confirmed })),
        Format::Table => format!(
            "Confirmed by {}. Keep {}; other master keys can be removed.\n",
            confirmed.join(", "),
            names.join(" and ")
        ),
    })
}

/// Returns the name by which members report `key`.
async fn resolve(key: &str) -> Result<String, Failure> {
    if ["key-file:", "kms:", "unix:"].iter().any(|prefix| key.starts_with(prefix)) {
        return Ok(key.to_owned());
    }
    if !std::path::Path::new(key).exists() {
        // The argument may be a secret.
        return Err(failed("KEY is not an existing file, a plugin's URL, or a master key's ID"));
    }
    let masters = MasterKeys::from_flags(key, "", "auto").map_err(failed)?;
    let current = masters.current().await.map_err(failed)?;
    Ok(current.ok_or_else(|| failed("KEY is empty"))?.key.to_string())
}

/// Returns why `member` may need a master key that is not in `names`.
fn objection(member: &MemberState, names: &[String], waited_ms: u64) -> Option<String> {
    let MemberState { name, status, .. } = member;
    if status.sufficient_keys.iter().any(|key| names.contains(key)) {
        if let Some(problem) = status.former_key_errors.first() {
            return Some(format!("{name}: {problem}"));
        }
        // The key behind a plugin's URL may have changed since an earlier check.
        let is_fresh = status.check_age_ms.is_some_and(|age| age < waited_ms);
        let is_exact = names.contains(&status.sufficient_keys[0]);
        return (!is_exact && !is_fresh).then(|| format!("{name} has not checked its keys again"));
    }
    Some(if let Some(problem) = member.problems().next() {
        problem
    } else if !status.is_enabled {
        format!("{name}: encryption is off")
    } else if !status.weak_master_key.is_empty() {
        format!("{name}: {}", status.weak_master_key)
    } else if status.sufficient_keys.is_empty() {
        format!("{name} has not checked its keys yet")
    } else {
        format!("{name} needs {}", status.sufficient_keys.join(" at "))
    })
}
