//! Status codes of region errors, which have no etcd equivalents.

use tonic::Code;

use base::region::Rejection;

pub(super) fn code(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::NoLocations
        | Rejection::BadName(_)
        | Rejection::NamedTwice(_)
        | Rejection::DuplicatePriority { .. }
        | Rejection::MissingPriority { .. }
        | Rejection::NotNamed(_) => Code::InvalidArgument,
        Rejection::UnknownRegion { .. } | Rejection::NotInAccount(_) => Code::NotFound,
        Rejection::NoAccount
        | Rejection::TwoRegions { .. }
        | Rejection::VoterWithoutRegion(_)
        | Rejection::NoVoter(_)
        | Rejection::Offline(_)
        | Rejection::LastOnline(_)
        | Rejection::NobodyReady(_) => Code::FailedPrecondition,
        Rejection::NotTaken(_) | Rejection::Changed => Code::Aborted,
    }
}
