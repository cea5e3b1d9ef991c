//! The `orrery.Diagnosis` service, which `orrery status` calls.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, Service, credentials};
use orrery_member::Node;
use orrery_proto::diagnosis::{DiagnoseRequest, DiagnoseResponse, diagnosis_server};

struct DiagnosisService(Node);

pub(crate) fn service(node: &Node) -> Service {
    diagnosis_server::methods(DiagnosisService(node.clone()).into())
}

impl diagnosis_server::Diagnosis for DiagnosisService {
    async fn diagnose(&self, req: Request<DiagnoseRequest>) -> RpcResult<DiagnoseResponse> {
        let creds = credentials::extract(&req);
        let req = req.into_inner();
        self.0.admission.require_root(&creds, &req.user, &req.password).await?;
        Ok(Response::new(self.0.diagnose(req.depth()).await.0))
    }
}
