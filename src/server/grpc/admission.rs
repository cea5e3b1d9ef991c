//! Runs an RPC through [`Admission`], measures its work, and reports its cost to the client.

use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::{
    grpc::{credentials, validate::Invalid},
    node::{Admissible, Admission, Error, Permit},
};
use base::rate_limit::cost::{Item, Units};

/// The response header for the cost, named as in Cosmos DB.
const CHARGE: &str = "x-ms-request-charge";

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
            && let Some(permit) = self.admission.admit_unpriced_read(request.get_ref())
        {
            return Ok(permit);
        }
        let (who, message) = (credentials::of(request), request.get_ref());
        if let Err(invalid) = validity {
            Box::pin(self.admission.check_invalid(&who, message)).await?;
            return Err(invalid.into());
        }
        if !self.admission.has_budgets() {
            return Ok(self.admission.admit(&who, message).await?);
        }
        tokio::select! {
            biased;
            permit = self.admission.admit(&who, message) => Ok(permit?),
            () = self.stopping.cancelled() => Err(Error::Stopped.into()),
        }
    }
}

/// Runs an admitted RPC, and charges for it if rate limiting is enabled. `items` computes the
/// nominal cost of a success. The cost is added to the response metadata, and as [`Units`] to its
/// extensions.
pub(crate) async fn charged<A, F: Future<Output = Result<Response<A>, Status>>>(
    mut permit: Permit,
    call: impl FnOnce(Permit) -> F,
    items: impl FnOnce(&Response<A>) -> Vec<Item>,
) -> Result<Response<A>, Status> {
    let Some(mut charge) = permit.charge.take() else { return call(permit).await };
    let mut outcome = charge.meter().around(Box::pin(call(permit))).await;
    let price = charge.pay(&outcome.as_ref().map(items).unwrap_or_default());
    tell(price, outcome.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut));
    if let Ok(response) = &mut outcome {
        response.extensions_mut().insert(price);
    }
    outcome
}

/// Adds the cost header to `metadata`.
pub(crate) fn tell(price: Units, metadata: &mut MetadataMap) {
    metadata.insert(CHARGE, price.to_string().parse().expect("a number is valid metadata"));
}
