//! Changes how the cluster serves linearizable reads.

use futures::future::join_all;
use tracing::info;

use super::Admin;
use orrery_proto::{
    Format,
    care::MemberCare,
    command::command::Operation,
    read_mode::{ReadMode, ReadModeSet, ReadModeStatus},
};
use orrery_requests::{Error, Freshness};
use orrery_types::MemberId;

impl Admin {
    /// Returns the read mode, and whether this member can use it.
    pub fn read_mode(&self) -> ReadModeStatus {
        self.ctx.raft.reads().read_mode_status()
    }

    /// Returns the status of each member that responds, as commit wait would judge its clock.
    pub async fn check_clocks(&self) -> Vec<MemberCare> {
        let check = async |status: MemberCare| {
            let reads =
                self.ctx.raft.reads().check_clock(MemberId(status.id), status.reads.clone()?).await;
            Some(MemberCare { reads: Some(reads?), ..status })
        };
        let mut checks = Vec::new();
        for status in self.ctx.status().await {
            checks.push(check(status));
        }
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Sets the read mode of all members.
    ///
    /// # Errors
    /// Fails if the mode is unknown, or if a member cannot confirm the cluster's first change.
    pub async fn set_read_mode(&self, change: ReadModeSet) -> Result<ReadModeSet, Error> {
        let mode = ReadMode::try_from(change.mode)
            .map_err(|_| Error::Refused(format!("unknown read mode {}", change.mode)))?;
        let members = self.ctx.reader.view(Freshness::Linearizable).await?.members()?;
        // Setting the default must not activate the format.
        if mode != members.read_mode {
            self.ctx.check_support(&members, Format::READ_MODES, "the read mode").await?;
            self.ctx.format_upgrader.require(Format::READ_MODES).await?;
            self.ctx.proposer.command(Operation::ReadModeSet(change)).await?;
            info!(mode = mode.name(), "changed the cluster's read mode");
        }
        Ok(change)
    }
}
