//! Status codes and messages of migration errors, which have no etcd equivalents.

use tonic::Code;

use orrery_tables::migration::Rejection;

pub(super) fn from_rejection(rejection: &Rejection) -> (Code, String) {
    let code = match rejection {
        Rejection::Standby
        | Rejection::Copying
        | Rejection::Diverged(_)
        | Rejection::StageChanged => Code::Unavailable,
        Rejection::ReadOnly
        | Rejection::AuthChange
        | Rejection::NotEmpty
        | Rejection::OtherSource(_)
        | Rejection::PrefixMismatch(_)
        | Rejection::CrossesPrefix(_)
        | Rejection::OutsidePrefix(_)
        | Rejection::OutOfOrder
        | Rejection::RevisionMismatch(_) => Code::FailedPrecondition,
    };
    (code, format!("etcdserver: {rejection}"))
}

/// Converts a source cluster error. A status returned by the source is passed on unchanged.
pub(super) fn from_source(error: orrery_source_client::Error) -> (Code, String) {
    let text = match error {
        orrery_source_client::Error::Rejected { code, message } => {
            return (Code::from(code), message);
        }
        orrery_source_client::Error::NoResponse(_) => {
            "etcdserver: request timed out, possibly due to connection lost".to_owned()
        }
        orrery_source_client::Error::Invalid(reason)
        | orrery_source_client::Error::Unsent(reason) => {
            format!("etcdserver: the source of this standby cannot be reached: {reason}")
        }
    };
    (Code::Unavailable, text)
}
