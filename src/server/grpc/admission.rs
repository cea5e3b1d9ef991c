//! Takes a call through [`Admission`], measures its work, and tells the client its price.

use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, metadata::MetadataMap};

use crate::{
    grpc::{credentials, validate::Invalid},
    node::{Admissible, Admission, Error, Permit},
};
use base::rate_limit::cost::{Item, Units};

/// Cosmos DB's header.
const CHARGE: &str = "x-ms-request-charge";

/// Admission for the calls of this member's services.
#[derive(Clone)]
pub(crate) struct CallAdmission {
    pub(crate) admission: Admission,
    /// Ends the requests that wait for a budget, which a stop would otherwise wait for.
    pub(crate) stopping: CancellationToken,
}

impl CallAdmission {
    /// `validity` depends on the request alone, so anybody may be told.
    ///
    /// # Errors
    /// The request is invalid or not admitted, or the member stops.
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

/// Runs an admitted call, and pays for it if it is priced. `items` gives the list price of a
/// success. The price is in the response's metadata, and as [`Units`] in its extensions.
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

/// Puts a price into the metadata of a response.
pub(crate) fn tell(price: Units, metadata: &mut MetadataMap) {
    metadata.insert(CHARGE, price.to_string().parse().expect("a number is a value"));
}
