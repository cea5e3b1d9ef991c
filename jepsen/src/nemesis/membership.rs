//! Membership nemesis: removes a member, wipes it, and re-adds it with a new ID.

use std::time::Duration;

use anyhow::{Context, Result};

use super::{ActiveFault, Injector, START_DEADLINE};
use crate::{admin, history::MemberIndex};

const CHANGE_DEADLINE: Duration = Duration::from_secs(20);

impl Injector {
    /// Replaces a member under load. The cluster ends at its original size.
    pub(super) async fn replace(&mut self, i: MemberIndex) -> Result<ActiveFault> {
        let others: Vec<_> = self.cluster.all().into_iter().filter(|other| *other != i).collect();
        let via = admin::wait_for_leader(&self.cluster.all(), START_DEADLINE).await?;
        let via = if via == i { others[0] } else { via };
        let members = admin::members(via).await.context("member list")?;
        let name = format!("m{i}");
        let id = members.iter().find(|member| member.name == name).context("not a member")?.id;
        admin::remove(via, id, CHANGE_DEADLINE).await.context("member remove")?;
        self.cluster.kill(i);
        let via = admin::wait_for_leader(&others, START_DEADLINE).await?;
        let id = admin::add_learner(via, i, CHANGE_DEADLINE).await;
        let id = id.context("member add")?;
        let members = admin::members(via).await.context("member list")?.into_iter();
        let entries = members.map(|member| {
            let name = if member.id == id { format!("m{i}") } else { member.name };
            format!("{name}={}", member.peer_ur_ls.join(","))
        });
        self.cluster.wipe(i, entries.collect::<Vec<_>>().join(","))?;
        self.cluster.start(i)?;
        self.cluster.wait_ready(i, START_DEADLINE).await?;
        admin::promote(via, id, CHANGE_DEADLINE).await.context("member promote")?;
        Ok(ActiveFault {
            members: vec![i],
            detail: format!("{i} removed, wiped, added as a learner {id:x} and promoted"),
            has_quorum: true,
            evidence: Some("the member is a voter with a new ID".to_owned()),
        })
    }
}
