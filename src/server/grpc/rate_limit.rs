//! The `orrery.Throughput` rate limit service. Its response headers carry no revision.

use tonic::{Request, Response, Status, async_trait};

use crate::{
    grpc::header::Header,
    node::{self, Node},
};
use base::proto::throughput::{
    BudgetsSet, ThroughputResponse, ThroughputShowRequest,
    throughput_server::{self, ThroughputServer},
};

pub(crate) struct Throughput {
    throughput: node::Throughput,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> ThroughputServer<Throughput> {
    let service = Throughput { throughput: node.throughput.clone(), header: header.clone() };
    ThroughputServer::new(service).max_decoding_message_size(node.settings.message_bytes_max())
}

type Shown = Result<Response<ThroughputResponse>, Status>;

#[async_trait]
impl throughput_server::Throughput for Throughput {
    async fn show(&self, _: Request<ThroughputShowRequest>) -> Shown {
        let shown = self.throughput.show(node::Freshness::Linearizable).await?;
        Ok(Response::new(ThroughputResponse { header: self.header.without_revision(), ..shown }))
    }

    async fn set(&self, request: Request<BudgetsSet>) -> Shown {
        self.throughput.set(request.into_inner()).await?;
        self.show(Request::new(ThroughputShowRequest {})).await
    }
}
