//! `orrery upgrade check`: preflight checks for a rolling upgrade, run with the new binary.

use clap::Args;
use serde_json::json;
use tonic::Code;

use super::history::reader::Cluster;
use crate::{cli::version, config, raft::CAUGHT_UP_WITHIN, storage};
use base::{
    proto::{
        care::MemberCare,
        region::{
            RegionMember, RegionsShowRequest, RegionsShowResponse, Role,
            regions_client::RegionsClient,
        },
    },
    tool::{
        Output,
        client::{Connection, of_status},
        failure::{Failure, failed},
        print,
        report::Report,
        table::{Column, table},
    },
    types::Format,
};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten)]
    connection: Connection,
}

/// The status reported by a cluster.
struct Found {
    shown: RegionsShowResponse,
    /// Members running 0.1.0 neither report their status nor relay that of others.
    told: Vec<MemberCare>,
    alarms: Vec<String>,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = Cluster::reach(&self.connection).await?;
        let shown = RegionsClient::new(cluster.wire.clone()).show(RegionsShowRequest {}).await;
        let shown = shown.map_err(|status| match status.code() {
            Code::Unimplemented => {
                failed("not an Orrery cluster; use `orrery cluster connect` to migrate from etcd")
            }
            _ => of_status(status),
        })?;
        let told = cluster.status(Default::default()).await?.unwrap_or_default();
        let found = Found { shown: shown.into_inner(), told, alarms: cluster.was.errors };
        let hindrances = found.hindrances();
        let mut report = Report::new(self.output.format);
        print(&report.fields(found.report(&hindrances), &found.json(&hindrances)));
        match hindrances.len() {
            0 => Ok(String::new()),
            _ => Err(failed("the cluster is not ready for an upgrade")),
        }
    }
}

impl Found {
    fn told(&self, member: &RegionMember) -> Option<&MemberCare> {
        self.told.iter().find(|told| told.id == member.id)
    }

    fn hindrances(&self) -> Vec<String> {
        let mut found = self.alarms.clone();
        if !self.shown.leader_answered {
            found.push("no leader is responding".to_owned());
        }
        for member in self.shown.members.iter().filter(|_| self.shown.leader_answered) {
            let name = member.shown_name();
            if !member.connected {
                found.push(format!("{name} is not connected to the leader"));
            } else if member.lag > CAUGHT_UP_WITHIN {
                found.push(format!("{name} is {} entries behind", member.lag));
            }
        }
        for MemberCare { name, noted_format, store_format, flags, damage, backup, .. } in &self.told
        {
            if Format::from_wire(*noted_format) > Format::NEWEST
                || storage::Format::of((*store_format).into()).is_none()
            {
                found.push(format!(
                    "this binary cannot open the data of {name}: written by a newer release"
                ));
            }
            let unknown = flags.iter().filter(|flag| !config::is_flag(flag));
            found.extend(
                unknown
                    .map(|flag| format!("{name} has --{flag}, which this binary does not support")),
            );
            found.extend((!damage.is_empty()).then(|| format!("{name} is corrupt: {damage}")));
            found.extend(
                backup.iter().flat_map(|it| it.troubles()).map(|why| format!("backup: {why}")),
            );
        }
        found
    }

    fn advice(&self) -> Vec<String> {
        let mut found = Vec::new();
        for member in &self.shown.members {
            let name = member.shown_name();
            let Some(told) = self.told(member) else {
                found.push(format!("{name} does not report its flags; all 0.1.0 flags are valid"));
                continue;
            };
            found.extend(
                told.flags
                    .iter()
                    .filter_map(|flag| config::advice(flag))
                    .map(|it| format!("{name}: {it}")),
            );
        }
        if self.shown.members.iter().filter(|member| !member.is_learner).count() < 3 {
            found.push("with fewer than three voters, writes stop while one restarts".to_owned());
        }
        if self.told.iter().all(|told| told.backup.is_none()) {
            found.push("no backup is running; save a snapshot first".to_owned());
        }
        found
    }

    /// Returns the restart order: learners, witnesses, other followers, then the leader. Members
    /// that matter least to the quorum go first.
    fn order(&self) -> Vec<&RegionMember> {
        let mut members: Vec<_> = self.shown.members.iter().collect();
        members.sort_by_key(|it| {
            (it.id == self.shown.leader, !it.is_learner, it.role() != Role::Witness, &it.name)
        });
        members
    }

    fn way_back(&self) -> String {
        let store = storage::Format::NEWEST as u32;
        let converts =
            |it: &&RegionMember| self.told(it).is_none_or(|told| told.store_format < store);
        let converted: Vec<_> =
            self.order().into_iter().filter(converts).map(RegionMember::shown_name).collect();
        let known = self
            .shown
            .members
            .iter()
            .map(|it| self.told(it).map_or(Format::FIRST, |it| Format::from_wire(it.format)));
        let mut text = "To roll back, do the same with the old binary.\n".to_owned();
        if !converted.is_empty() {
            text += &format!(
                "  Unless --store-format=1 is set, the stores of {} are converted to format \
                 {store}. To roll back,\n  first start this binary once with --store-format=1.\n",
                converted.join(", ")
            );
        }
        if let Some(known) = known.min().filter(|known| *known < Format::NEWEST) {
            text += &format!(
                "  Rollback is impossible once a command format above {known} is needed: by \
                 `orrery cluster connect`\n  or `orrery throughput set`. Backups, --join and the \
                 web UI do not need one.\n"
            );
            if known == Format::BUDGETS {
                text +=
                    "  With storage limits set, that happens once all members run this binary.\n";
            }
        }
        text
    }

    /// Returns the report as JSON, with the members in restart order.
    fn json(&self, hindrances: &[String]) -> serde_json::Value {
        let member = |member: &RegionMember| {
            let told = self.told(member);
            json!({
                "name": member.shown_name(),
                "role": member.standing(self.shown.leader),
                "version": told.map(|it| &it.release),
                "commandFormat": told.map(|it| it.format),
                "commandFormatInUse": told.map(|it| it.noted_format),
                "storeFormat": told.map(|it| it.store_format),
            })
        };
        json!({
            "ready": hindrances.is_empty(),
            "program": version::json(),
            "members": self.order().into_iter().map(member).collect::<Vec<_>>(),
            "problems": hindrances,
            "advice": self.advice(),
            "downgrade": self.way_back(),
        })
    }

    fn report(&self, hindrances: &[String]) -> String {
        let row = |member: &RegionMember| {
            let told = |show: fn(&MemberCare) -> String| {
                self.told(member).map_or("unknown".to_owned(), show)
            };
            [
                member.shown_name(),
                member.standing(self.shown.leader).to_owned(),
                told(|it| it.release.clone()),
                told(|it| format!("{} of {}", it.noted_format, it.format)),
                told(|it| it.store_format.to_string()),
            ]
        };
        let list = |title: &str, lines: &[String]| match lines {
            [] => String::new(),
            _ => format!(
                "{title}:\n{}",
                lines.iter().map(|line| format!("  {line}\n")).collect::<String>()
            ),
        };
        let order: Vec<_> = self.order().into_iter().map(RegionMember::shown_name).collect();
        format!(
            "{}\nThis binary: release {}, commands up to format {}, store format \
             {}.\n{}{}Restart the members with it, one at a time: {}. Run this check again after \
             each.\n{}",
            table(
                ["MEMBER", "ROLE", "RELEASE", "COMMANDS", "STORE"].map(Column::left),
                self.order().into_iter().map(row)
            ),
            env!("CARGO_PKG_VERSION"),
            Format::NEWEST,
            storage::Format::NEWEST as u32,
            list("Blockers", hindrances),
            list("Notes", &self.advice()),
            order.join(", "),
            self.way_back()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_newer_release_has_set_or_written_is_in_the_way_and_an_older_one_needs_a_way_back() {
        let member = |id, name: &str| RegionMember {
            id,
            name: name.into(),
            connected: true,
            ..Default::default()
        };
        let members =
            vec![member(1, "a"), member(2, "b"), RegionMember { lag: 5000, ..member(3, "c") }];
        let shown =
            RegionsShowResponse { members, leader: 1, leader_answered: true, ..Default::default() };
        let flags = ["name", "warp-drive", "enable-v2"].map(str::to_owned).into();
        let newer = MemberCare {
            id: 1,
            name: "a".into(),
            format: 99,
            noted_format: 99,
            store_format: 2,
            flags,
            ..Default::default()
        };
        let found = Found { shown, told: vec![newer], alarms: Vec::new() };
        let report = found.report(&found.hindrances());
        for words in [
            "c is 5000 entries behind",
            "cannot open the data of a",
            "a has --warp-drive, which",
            "a: --enable-v2 is no longer",
            "one at a time: b, c, a.",
            "the stores of b, c are converted",
            "command format above 2",
        ] {
            assert!(report.contains(words), "{words}\n{report}");
        }
    }
}
