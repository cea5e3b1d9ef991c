//! `orrery upgrade check`: preflight checks for a rolling upgrade, run with the new binary.

use clap::Args;
use serde_json::json;
use tonic::Code;

use super::history::reader::Cluster;
use crate::version;
use orrery_cli::{
    Output,
    client::{Connection, rpc_failure},
    failure::{Failure, failed},
    print,
    report::Report,
    table::{Column, table},
};
use orrery_proto::{
    Format,
    care::MemberCare,
    health::Condition,
    region::{
        RegionMember, RegionsShowRequest, RegionsShowResponse, Role, regions_client::RegionsClient,
    },
};
use orrery_raft::PROMOTE_LAG_MAX;
use orrery_server::config;

/// How to return to the previous release, which supports every command format of this one.
const ROLLBACK: &str = "To roll back, do the same with the old binary. For 0.3.0, move each \
                        member's\n  files out of member/ first: CHANGELOG.md#return-to-030\n";

// A new format ends the rollback once it is active, which the advice must then say.
const _: () = assert!(
    Format::NEWEST.0 == Format::PREVIOUS_RELEASE.0,
    "say in ROLLBACK what activates the new format, and compare with that format here"
);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten)]
    connection: Connection,
}

/// The status reported by a cluster.
#[derive(Default)]
struct UpgradeCheck {
    regions: RegionsShowResponse,
    statuses: Vec<MemberCare>,
    alarms: Vec<String>,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::connect(&self.connection).await?;
        let regions = RegionsClient::new(cluster.session.clone()).show(RegionsShowRequest {}).await;
        let regions = regions.map_err(|status| match status.code() {
            Code::Unimplemented => {
                failed("not an Orrery cluster; use `orrery migrate connect` to migrate from etcd")
            }
            _ => rpc_failure(status),
        })?;
        let statuses = cluster.status(Default::default()).await?.unwrap_or_default();
        let alarms = cluster.initial_status.errors;
        let check = UpgradeCheck { regions: regions.into_inner(), statuses, alarms };
        let blockers = check.blockers();
        let mut report = Report::new(self.output.format);
        print(&report.fields(check.report(&blockers), &check.json(&blockers)));
        match blockers.len() {
            0 => Ok(String::new()),
            _ => Err(failed("the cluster is not ready for an upgrade")),
        }
    }
}

impl UpgradeCheck {
    fn status(&self, member: &RegionMember) -> Option<&MemberCare> {
        self.statuses.iter().find(|status| status.id == member.id)
    }

    fn blockers(&self) -> Vec<String> {
        let mut blockers = self.alarms.clone();
        if !self.regions.leader_answered {
            blockers.push("no leader is responding".to_owned());
        }
        for member in self.regions.members.iter().filter(|_| self.regions.leader_answered) {
            let name = member.display_name();
            if !member.connected {
                blockers.push(format!("{name} is not connected to the leader"));
            } else if member.lag > PROMOTE_LAG_MAX {
                blockers.push(format!("{name} is {} entries behind", member.lag));
            } else if self.status(member).is_none() {
                blockers.push(format!(
                    "{name} does not report whether it could restart: see `orrery status`, or if \
                     it runs a release before 0.3.0, upgrade to 0.3.0 first"
                ));
            }
        }
        for status in &self.statuses {
            let MemberCare { name, noted_format, store_format, flags, damage, backup, .. } = status;
            if Format::from_wire(status.format) < Format::PREVIOUS_RELEASE {
                blockers
                    .push(format!("{name} runs a release before 0.3.0; upgrade to 0.3.0 first"));
            }
            let fault = status.health.map(|h| h.condition()).filter(|c| *c != Condition::Healthy);
            blockers.extend(fault.map(|fault| format!("{name} {}", fault.describe())));
            if Format::from_wire(*noted_format) > Format::NEWEST
                || orrery_storage::Format::from_number((*store_format).into()).is_none()
            {
                blockers.push(format!(
                    "this binary cannot open the data of {name}: written by a newer release"
                ));
            }
            for flag in flags.iter().filter(|flag| !config::is_flag(flag)) {
                blockers.push(format!("{name} has --{flag}, which this binary does not support"));
            }
            blockers.extend((!damage.is_empty()).then(|| format!("{name} is corrupt: {damage}")));
            let key_error = status.encryption.as_ref().map(|status| &status.master_key_error);
            let key_error = key_error.into_iter().chain([&status.backup_key_error]);
            let key_error = key_error.filter(|error| !error.is_empty());
            blockers.extend(key_error.map(|error| format!("{name} could not restart: {error}")));
            let audit = status.audit.iter().filter(|audit| !audit.error.is_empty());
            blockers.extend(audit.map(|audit| format!("{name}: {}", audit.error)));
            let problems = backup.iter().flat_map(|backup| backup.problems());
            blockers.extend(problems.map(|problem| format!("backup: {problem}")));
        }
        blockers
    }

    fn advice(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for status in &self.statuses {
            let name = &status.name;
            let weakness = status.encryption.iter().map(|status| &status.weak_master_key);
            notes.extend(weakness.filter(|weakness| !weakness.is_empty()).map(|weakness| {
                format!("{name} has a weak master key; rotate it after the upgrade: {weakness}")
            }));
            let advice = status.flags.iter().filter_map(|flag| config::advice(flag));
            notes.extend(advice.map(|advice| format!("{name}: {advice}")));
        }
        if self.regions.members.iter().filter(|member| !member.is_learner).count() < 3 {
            notes.push("with fewer than three voters, writes stop while one restarts".to_owned());
        }
        if self.statuses.iter().all(|status| status.backup.is_none()) {
            notes.push("no backup is running; save a snapshot first".to_owned());
        }
        notes
    }

    /// Returns the restart order: learners, witnesses, other followers, then the leader. Members
    /// that matter least to the quorum go first.
    fn restart_order(&self) -> Vec<&RegionMember> {
        let mut members: Vec<_> = self.regions.members.iter().collect();
        members.sort_by_key(|m| {
            (m.id == self.regions.leader, !m.is_learner, m.role() != Role::Witness, &m.name)
        });
        members
    }

    /// Returns the report as JSON, with the members in restart order.
    fn json(&self, blockers: &[String]) -> serde_json::Value {
        let member = |member: &RegionMember| {
            let status = self.status(member);
            json!({
                "name": member.display_name(),
                "role": member.role_name(self.regions.leader),
                "version": status.map(|status| &status.release),
                "commandFormat": status.map(|status| status.format),
                "commandFormatInUse": status.map(|status| status.noted_format),
                "storeFormat": status.map(|status| status.store_format),
            })
        };
        json!({
            "ready": blockers.is_empty(),
            "binary": version::json(),
            "members": self.restart_order().into_iter().map(member).collect::<Vec<_>>(),
            "problems": blockers,
            "advice": self.advice(),
            "downgrade": ROLLBACK,
        })
    }

    fn report(&self, blockers: &[String]) -> String {
        let row = |member: &RegionMember| {
            let cell = |show: fn(&MemberCare) -> String| {
                self.status(member).map_or("unknown".to_owned(), show)
            };
            [
                member.display_name(),
                member.role_name(self.regions.leader).to_owned(),
                cell(|status| status.release.clone()),
                cell(|status| format!("{} of {}", status.noted_format, status.format)),
                cell(|status| status.store_format.to_string()),
            ]
        };
        let list = |title: &str, lines: &[String]| match lines {
            [] => String::new(),
            _ => format!("{title}:\n  {}\n", lines.join("\n  ")),
        };
        let order: Vec<_> =
            self.restart_order().into_iter().map(RegionMember::display_name).collect();
        let columns = ["MEMBER", "ROLE", "RELEASE", "COMMANDS", "STORE"].map(Column::left);
        let next = if blockers.is_empty() {
            let order = order.join(", ");
            format!(
                "Restart the members with it, one at a time: {order}. Run this check again after each."
            )
        } else {
            "Restart no member until this check passes.".to_owned()
        };
        format!(
            "{}\nThis binary: release {}, commands up to format {}, store format {}.\n{}{}{next}\n{}",
            table(columns, self.restart_order().into_iter().map(row)),
            env!("CARGO_PKG_VERSION"),
            Format::NEWEST,
            orrery_storage::Format::NEWEST as u32,
            list("Blockers", blockers),
            list("Notes", &self.advice()),
            ROLLBACK
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::{encryption::EncryptionStatus, health::MemberHealthState};

    #[test]
    fn reports_blockers_and_restart_order() {
        let member = |id, name: &str| RegionMember {
            id,
            name: name.into(),
            connected: true,
            ..Default::default()
        };
        let members =
            vec![member(1, "a"), member(2, "b"), RegionMember { lag: 5000, ..member(3, "c") }];
        let regions =
            RegionsShowResponse { members, leader: 1, leader_answered: true, ..Default::default() };
        let flags = ["name", "warp-drive", "enable-v2"].map(str::to_owned).into();
        let newer = MemberCare {
            id: 1,
            name: "a".into(),
            format: 99,
            noted_format: 99,
            store_format: 2,
            flags,
            encryption: Some(EncryptionStatus {
                weak_master_key: "a PEM header".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut health = MemberHealthState::default();
        health.set_condition(Condition::Starting);
        let newer = MemberCare { health: Some(health), ..newer };
        let older = MemberCare { id: 3, name: "c".into(), format: 8, ..Default::default() };
        let check = UpgradeCheck { regions, statuses: vec![newer, older], ..Default::default() };
        let report = check.report(&check.blockers());
        for expected in [
            "c is 5000 entries behind",
            "cannot open the data of a",
            "a has not caught up since it started",
            "c runs a release before 0.3.0; upgrade to 0.3.0 first",
            "b does not report whether it could restart",
            "a has --warp-drive, which",
            "a: --enable-v2 is no longer",
            "Restart no member",
            "a has a weak master key",
        ] {
            assert!(report.contains(expected), "{expected}\n{report}");
        }
        assert!(check.report(&[]).contains("one at a time: b, c, a."));
    }
}
