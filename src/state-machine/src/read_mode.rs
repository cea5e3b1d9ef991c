//! The commands of the read modes. Raft acts on them, outside of apply.

use super::{
    ApplyError,
    apply::Effects,
    command::{CommandInfo, Replicated, State},
};
use orrery_proto::{
    Format,
    read_mode::{ClosedTimestamp, ReadModeSet},
};
use orrery_tables::membership::table;

impl Replicated for ReadModeSet {
    const INFO: CommandInfo =
        CommandInfo { format: Format::READ_MODES, ..CommandInfo::cluster(None) };

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        table::put_read_mode(batch, self);
        Ok(Effects::members_changed())
    }
}

impl Replicated for ClosedTimestamp {
    const INFO: CommandInfo = ReadModeSet::INFO;

    fn apply(self, _: State<'_, '_>) -> Result<Effects, ApplyError> {
        Ok(Effects::done())
    }
}
