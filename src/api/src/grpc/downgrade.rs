//! The Downgrade RPC: validate, enable and cancel.

use tonic::Status;
use tracing::warn;

use crate::grpc::validate::{self, Invalid};
use orrery_proto::etcdserverpb::{DowngradeRequest, downgrade_request::DowngradeAction};
use orrery_requests::Downgrades;
use orrery_types::Version;

/// Executes the action, and returns the cluster version formatted for the response.
pub(crate) async fn downgrade(
    downgrades: &Downgrades,
    request: &DowngradeRequest,
) -> Result<String, Status> {
    let version = match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => {
            downgrades.validate(validate::downgrade_target(&request.version)?).await?
        }
        Ok(DowngradeAction::Enable) => {
            let result = enable(downgrades, &request.version).await;
            result.inspect_err(|status| {
                warn!(error = status.message(), "reject downgrade request");
            })?
        }
        Ok(DowngradeAction::Cancel) => downgrades.cancel().await?,
        Err(_) => return Err(Invalid::UnknownMethod.into()),
    };
    Ok(version.short())
}

async fn enable(downgrades: &Downgrades, target: &str) -> Result<Version, Status> {
    Ok(downgrades.enable(validate::downgrade_target(target)?).await?)
}
