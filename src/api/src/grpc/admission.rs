//! Runs an RPC through [`Admission`], measures its work, and reports its cost to the client.

use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::grpc::{RpcResult, credentials, validate::Invalid};
use orrery_member::{Admissible, Admission, Permit};
use orrery_proto::rate_limit::cost::{OpCost, Units};
use orrery_requests::Error;

/// The response header for the cost, named as in Cosmos DB.
const CHARGE_HEADER: &str = "x-ms-request-charge";

/// Admission control for gRPC handlers.
#[derive(Clone)]
pub(crate) struct CallAdmission {
    pub(crate) admission: Admission,
    /// Aborts throttled requests, which would otherwise delay shutdown.
    pub(crate) stopping: CancellationToken,
}

impl CallAdmission {
    /// Admits `request`. `validity` depends only on the request, so any caller may see its error.
    ///
    /// # Errors
    /// Fails if the request is invalid or denied, or the member is stopping.
    pub(crate) async fn admit(
        &self,
        request: &Request<impl Admissible>,
        validity: Result<(), Invalid>,
    ) -> Result<Permit, Status> {
        if validity.is_ok()
            && let Some(permit) = self.admission.admit_read_fast(request.get_ref())
        {
            return Ok(permit);
        }
        let creds = credentials::extract(request);
        let message = request.get_ref();
        if let Err(invalid) = validity {
            Box::pin(self.admission.check_invalid(&creds, message)).await?;
            return Err(invalid.into());
        }
        if !self.admission.has_rate_limits() {
            return Ok(self.admission.admit(&creds, message).await?);
        }
        tokio::select! {
            biased;
            permit = self.admission.admit(&creds, message) => Ok(permit?),
            () = self.stopping.cancelled() => Err(Error::Stopped.into()),
        }
    }
}

/// Runs an admitted RPC, and charges for it if rate limiting is enabled. `items` computes the
/// base cost of a success. The cost is added to the response metadata, and as [`Units`] to its
/// extensions.
pub(crate) async fn run_charged<A, F: Future<Output = RpcResult<A>>>(
    mut permit: Permit,
    call: impl FnOnce(Permit) -> F,
    items: impl FnOnce(&Response<A>) -> Vec<OpCost>,
) -> RpcResult<A> {
    let Some(mut charge) = permit.charge.take() else { return call(permit).await };
    let mut outcome = charge.meter().scope(Box::pin(call(permit))).await;
    let cost = charge.pay(&outcome.as_ref().map(items).unwrap_or_default());
    set_cost(cost, outcome.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut));
    if let Ok(response) = &mut outcome {
        response.extensions_mut().insert(cost);
    }
    outcome
}

/// Adds the cost header to `metadata`.
pub(crate) fn set_cost(cost: Units, metadata: &mut MetadataMap) {
    metadata.insert(CHARGE_HEADER, cost.to_string().parse().expect("a number is valid metadata"));
}
