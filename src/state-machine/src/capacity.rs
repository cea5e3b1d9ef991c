//! Stores the space quota and the compaction retention. Members enforce them outside of apply.

use super::{
    ApplyError,
    apply::Effects,
    command::{ApplyScope, CommandInfo, Replicated, State},
};
use orrery_proto::{Format, capacity::CapacitySet};
use orrery_tables::membership::table;

impl Replicated for CapacitySet {
    const INFO: CommandInfo = CommandInfo {
        scope: ApplyScope::Keys,
        format: Format::CAPACITY,
        ..CommandInfo::cluster(None)
    };

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let settings = table::capacity(batch)?.with(self);
        table::put_capacity(batch, settings);
        Ok(Effects::members_changed())
    }
}
