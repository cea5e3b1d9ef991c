//! Tells how to return to an earlier release, and what would prevent that.

use super::UpgradeCheck;
use orrery_proto::{Format, region::RegionMember};

/// The newest command format of the previous release.
const PREVIOUS_RELEASE: Format = Format::AUDIT;

/// What activates each command format.
const CAUSES: [(Format, &str); 7] = [
    (Format::PREFIXES, "`orrery migrate connect`"),
    (Format::RATE_LIMITS, "`orrery rate-limit set`"),
    (Format::QUOTAS, "a prefix quota (an existing one, once all members run this binary)"),
    (Format::WANTED_MEMBERS, "`orrery members set`"),
    (Format::AUDIT, "`orrery audit enable`"),
    (Format::CAPACITY, "`orrery capacity set`"),
    (Format::READ_MODES, "`orrery read-mode set`"),
];

impl UpgradeCheck {
    /// Returns the advice for the oldest release among the members, or else for the previous one.
    pub(super) fn rollback_advice(&self) -> String {
        let in_use = self.statuses.iter().map(|status| Format::from_wire(status.noted_format));
        if let Some(in_use) = in_use.max().filter(|in_use| *in_use > PREVIOUS_RELEASE) {
            return format!(
                "Command format {in_use} is in use, so releases up to 0.2.0 cannot open the \
                 members' data or their backup.\n  To roll back to those, restore a snapshot: \
                 docs/operate/rolling-upgrade.md#downgrade\n"
            );
        }
        let mut text = "To roll back, do the same with the old binary. For 0.3.0 or earlier, move \
                        each member's\n  files out of member/ first: CHANGELOG.md#return-to-030\n"
            .to_owned();
        let store = orrery_storage::Format::NEWEST as u32;
        let mut converted = self.restart_order();
        converted.retain(|member| {
            self.runs_first_release(member)
                || self.status(member).is_some_and(|status| status.store_format < store)
        });
        if !converted.is_empty() {
            text += &format!(
                "  Unless --store-format=1 is set, the stores of {} are converted to format \
                 {store}. To roll back,\n  first start this binary once with --store-format=1.\n",
                Vec::from_iter(converted.into_iter().map(RegionMember::display_name)).join(", ")
            );
        }
        if self.statuses.iter().any(|status| status.encryption.is_some()) {
            text += "  Releases before 0.2.0 cannot open encrypted data. For those, first decrypt \
                     it with --encrypt-with=none.\n";
        }
        let oldest = self.oldest_format();
        let causes = CAUSES.iter().filter(|(format, _)| oldest < *format).map(|(_, cause)| *cause);
        text + &format!(
            "  Rollback is impossible once a command format above {oldest} is needed: by\n  \
             {}.\n  Backups, --join and the web UI do not need one.\n",
            Vec::from_iter(causes).join(" or\n  ")
        )
    }

    /// Returns the newest command format that the previous release and all running members support.
    fn oldest_format(&self) -> Format {
        let format = |member: &RegionMember| match self.status(member) {
            Some(status) => Some(Format::from_wire(status.format)),
            None => self.runs_first_release(member).then_some(Format::FIRST),
        };
        self.regions.members.iter().filter_map(format).fold(PREVIOUS_RELEASE, Format::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::{care::MemberCare, region::RegionsShowResponse};

    /// Member `a` supports `format` and uses `noted_format`. Member `b` reports nothing.
    fn advice(format: u32, noted_format: u32, is_b_connected: bool) -> String {
        let member = |id, name: &str, connected| RegionMember {
            id,
            name: name.into(),
            connected,
            ..Default::default()
        };
        let members = vec![member(1, "a", true), member(2, "b", is_b_connected)];
        let regions = RegionsShowResponse { members, ..Default::default() };
        let status =
            MemberCare { id: 1, format, noted_format, store_format: 2, ..Default::default() };
        UpgradeCheck { regions, statuses: vec![status], ..Default::default() }.rollback_advice()
    }

    #[track_caller]
    fn check(advice: &str, expected: &[&str], unexpected: &str) {
        assert!(expected.iter().all(|text| advice.contains(text)), "{advice}");
        assert!(!advice.contains(unexpected), "{advice}");
    }

    #[test]
    fn names_what_prevents_the_return_to_the_oldest_release() {
        check(&advice(10, 2, true), &["stores of b are", "above 2", "migrate"], "snapshot");
        check(&advice(5, 2, false), &["above 5", "prefix quota"], "migrate");
    }

    #[test]
    fn member_that_is_down_is_not_taken_for_the_first_release() {
        check(&advice(8, 2, false), &["above 8"], "--store-format");
    }

    #[test]
    fn advice_continues_after_the_upgrade() {
        check(&advice(10, 8, false), &["above 8", "capacity set", "read-mode set"], "audit");
        check(&advice(10, 9, false), &["format 9 is in use", "a snapshot"], "do the same");
    }
}
