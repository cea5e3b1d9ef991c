//! Replicated per-member alarms.
//!
//! An alarm stays active until it is deactivated; the leader deactivates those of removed members.
//! The state machine rejects some commands while an alarm is active.

mod table;

use std::collections::BTreeSet;

use orrery_proto::etcdserverpb::{AlarmMember, AlarmType};
use orrery_storage::{Batch, Rows};
use orrery_types::MemberId;

/// A raw `AlarmType` value. Clients may activate any value, including ones that only a later etcd
/// defines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(i32);

impl Kind {
    pub const NO_SPACE: Kind = Kind(AlarmType::Nospace as i32);
    pub const CORRUPT: Kind = Kind(AlarmType::Corrupt as i32);

    /// Returns `None` for `AlarmType::None`, which means either no alarm or all alarms.
    pub fn from_wire(raw: i32) -> Option<Kind> {
        (raw != AlarmType::None as i32).then_some(Kind(raw))
    }

    /// Formats the type as etcd does: its name, or its number if unknown.
    pub fn name(self) -> String {
        match AlarmType::try_from(self.0) {
            Ok(kind) => kind.as_str_name().to_owned(),
            Err(_) => self.0.to_string(),
        }
    }
}

/// One active alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    pub kind: Kind,
    /// The affected member; 0 if it could not be identified.
    pub member: MemberId,
}

impl Alarm {
    pub fn to_wire(self) -> AlarmMember {
        AlarmMember { member_id: self.member.0, alarm: self.kind.0 }
    }
}

/// The set of active alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms(BTreeSet<Alarm>);

impl Alarms {
    pub fn read(rows: &dyn Rows) -> Result<Alarms, orrery_storage::Error> {
        Ok(Alarms(table::read(rows)?))
    }

    pub fn contains(&self, alarm: Alarm) -> bool {
        self.0.contains(&alarm)
    }

    /// Returns whether any member has an alarm of this kind.
    pub fn has(&self, kind: Kind) -> bool {
        self.0.iter().any(|alarm| alarm.kind == kind)
    }

    /// Iterates in order of kind, then member.
    pub fn iter(&self) -> impl Iterator<Item = Alarm> + '_ {
        self.0.iter().copied()
    }

    /// Returns the alarms of `kind`, or all alarms if `None`.
    pub fn list(&self, kind: Option<Kind>) -> Vec<AlarmMember> {
        let matches = |alarm: &Alarm| kind.is_none_or(|kind| alarm.kind == kind);
        self.iter().filter(matches).map(Alarm::to_wire).collect()
    }

    /// Activates an alarm. Idempotent.
    pub fn activate(&mut self, batch: &mut Batch<'_>, alarm: Alarm) {
        if self.0.insert(alarm) {
            table::put(batch, alarm);
        }
    }

    /// Deactivates an alarm and returns whether it was active.
    pub fn deactivate(&mut self, batch: &mut Batch<'_>, alarm: Alarm) -> bool {
        let was_active = self.0.remove(&alarm);
        if was_active {
            table::remove(batch, alarm);
        }
        was_active
    }
}
