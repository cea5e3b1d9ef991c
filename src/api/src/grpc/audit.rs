//! Logs administrative RPCs, and attributes their commands to the caller.

use axum::{extract::Request, middleware::Next, response::Response};
use futures::future::BoxFuture;

use crate::grpc::{credentials, interceptor::CallAudit, method::Method};
use orrery_member::Admission;
use orrery_requests::on_behalf_of;

impl CallAudit for Admission {
    fn takes_events(&self) -> bool {
        self.auditor.takes_events()
    }

    fn run(&self, method: &Method, request: Request, next: Next) -> BoxFuture<'_, Response> {
        // The call that enables auditing is its first record.
        if !self.auditor.is_enabled() && method.name != "SetAudit" {
            return Box::pin(next.run(request));
        }
        let creds = credentials::from_http(request.headers(), request.extensions());
        Box::pin(async move {
            let origin = self.note_request(&creds).await;
            on_behalf_of(Some(origin), next.run(request)).await
        })
    }
}
