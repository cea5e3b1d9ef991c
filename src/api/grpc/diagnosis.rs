//! The `orrery.Diagnosis` service, which `orrery status` calls.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, credentials};
use base::proto::diagnosis::{
    DiagnoseRequest, DiagnoseResponse,
    diagnosis_server::{self, DiagnosisServer},
};
use member::Node;

pub(crate) struct DiagnosisService(Node);

pub(crate) fn service(node: &Node) -> DiagnosisServer<DiagnosisService> {
    let service = DiagnosisServer::new(DiagnosisService(node.clone()));
    service.max_decoding_message_size(node.settings.message_bytes_max())
}

impl diagnosis_server::Diagnosis for DiagnosisService {
    async fn diagnose(&self, req: Request<DiagnoseRequest>) -> RpcResult<DiagnoseResponse> {
        let (creds, req) = (credentials::extract(&req), req.into_inner());
        self.0.admission.require_root(&creds, &req.user, &req.password).await?;
        Ok(Response::new(Box::pin(self.0.diagnose(req.depth())).await.0))
    }
}
