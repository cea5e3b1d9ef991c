//! Status codes and messages of migration errors, which have no etcd equivalents.

use tonic::Code;

use crate::{migration::Rejection, source_client};

pub(super) fn of_rejection(rejection: &Rejection) -> (Code, String) {
    let code = match rejection {
        Rejection::Standby | Rejection::Copying | Rejection::Apart(_) | Rejection::Changed => {
            Code::Unavailable
        }
        Rejection::ReadOnly
        | Rejection::Users
        | Rejection::OwnData
        | Rejection::OtherStandby(_)
        | Rejection::OtherPrefix(_)
        | Rejection::BothSides(_)
        | Rejection::Outside(_)
        | Rejection::OutOfTurn
        | Rejection::Differs(_) => Code::FailedPrecondition,
    };
    (code, format!("etcdserver: {rejection}"))
}

/// Converts a source cluster error. A status returned by the source is passed on unchanged.
pub(super) fn of_source(error: source_client::Error) -> (Code, String) {
    let text = match error {
        source_client::Error::Refused { code, message } => return (Code::from(code), message),
        source_client::Error::Lost(_) => {
            "etcdserver: request timed out, possibly due to connection lost".to_owned()
        }
        source_client::Error::Invalid(why) | source_client::Error::Unsent(why) => {
            format!("etcdserver: the source of this standby cannot be reached: {why}")
        }
    };
    (Code::Unavailable, text)
}
