//! Exhaustive checks, and the counterexample that each rule prevents.

use stateright::{Checker, HasDiscoveries, Model};

use crate::{NO_STALE_READ, Rule, Scope};

const LEASE: Scope = Scope {
    voters: 0b111,
    witnesses: 0,
    has_leases: true,
    closed_timestamps: 0,
    elections: 1,
    changes: 0,
    without: None,
};
const COMMIT_WAIT: Scope = Scope { has_leases: false, closed_timestamps: 1, ..LEASE };
const BOTH: Scope = Scope { has_leases: true, ..COMMIT_WAIT };

/// Two voters, which become one or three.
const RESIZED: Scope = Scope { voters: 0b011, changes: 1, ..LEASE };

#[track_caller]
fn check(scope: Scope) {
    let checker = scope.checker().spawn_bfs().join();
    eprintln!("{} states: {scope:?}", checker.unique_state_count());
    checker.assert_properties();
}

#[track_caller]
fn check_needs(scope: Scope, rules: &[Rule]) {
    for rule in rules {
        let checker = Scope { without: Some(*rule), ..scope }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let path = checker.discovery(NO_STALE_READ).unwrap_or_else(|| panic!("{rule:?}"));
        eprintln!("without {rule:?}: {:?}", path.into_actions());
    }
}

#[test]
fn no_read_is_stale() {
    [LEASE, COMMIT_WAIT, RESIZED, Scope { witnesses: 0b100, ..LEASE }].into_iter().for_each(check);
}

#[test]
#[ignore = "long"]
fn no_read_is_stale_in_larger_scopes() {
    check(BOTH);
    check(Scope { witnesses: 0b100, ..BOTH });
    check(Scope { closed_timestamps: 2, ..COMMIT_WAIT });
    for scope in [LEASE, COMMIT_WAIT] {
        check(Scope { elections: 2, ..scope });
        check(Scope { changes: 1, ..scope });
    }
}

#[test]
fn lease_needs_each_rule() {
    check_needs(LEASE, &[Rule::VoterWaits, Rule::CandidateWaits, Rule::PromiseNeedsVote]);
    check_needs(LEASE, &[Rule::DriftMargin, Rule::ReleaseEndsLease]);
    check_needs(LEASE, &[Rule::StartWaits, Rule::JumpIsDetected]);
    check_needs(RESIZED, &[Rule::LeaderIsVoter]);
}

#[test]
fn commit_wait_needs_each_rule() {
    check_needs(COMMIT_WAIT, &[Rule::ApplyUsesEarliest, Rule::StampUsesEarliest]);
    check_needs(COMMIT_WAIT, &[Rule::ReadUsesLatest, Rule::ReadNeedsCommit]);
    check_needs(COMMIT_WAIT, &[Rule::FallbackWaits, Rule::StartWaits, Rule::JumpIsDetected]);
}
