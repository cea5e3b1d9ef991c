//! Status codes of region errors, which have no etcd equivalents.

use tonic::Code;

use orrery_region_policy::Rejection;

pub(super) fn code(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::NoLocations
        | Rejection::InvalidName(_)
        | Rejection::DuplicateRegion(_)
        | Rejection::DuplicatePriority { .. }
        | Rejection::MissingPriority { .. }
        | Rejection::MissingRegion(_) => Code::InvalidArgument,
        Rejection::UnknownRegion { .. } | Rejection::NotInPolicy(_) => Code::NotFound,
        Rejection::NoPolicy
        | Rejection::TwoRegions { .. }
        | Rejection::VoterWithoutRegion(_)
        | Rejection::NoVoter(_)
        | Rejection::Offline(_)
        | Rejection::LastOnline(_)
        | Rejection::NoReadyVoter(_) => Code::FailedPrecondition,
        Rejection::TransferTimeout(_) | Rejection::Conflict => Code::Aborted,
    }
}
