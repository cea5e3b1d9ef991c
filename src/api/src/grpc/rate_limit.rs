//! The `orrery.Throughput` rate limit service. Its response headers carry no revision.

use tonic::{Request, Response};

use crate::grpc::{RpcResult, Service, header::Header};
use orrery_member::Node;
use orrery_proto::throughput::{
    BudgetsSet, ThroughputResponse, ThroughputShowRequest, throughput_server,
};

struct RateLimitService {
    limiter: orrery_requests::RateLimiter,
    header: Header,
}

pub(crate) fn service(node: &Node, header: &Header) -> Service {
    let service = RateLimitService { limiter: node.rate_limiter.clone(), header: header.clone() };
    throughput_server::methods(service.into())
}

impl throughput_server::Throughput for RateLimitService {
    async fn show(&self, _: Request<ThroughputShowRequest>) -> RpcResult<ThroughputResponse> {
        let resp = self.limiter.show(orrery_requests::Freshness::Linearizable).await?;
        Ok(Response::new(ThroughputResponse { header: self.header.without_revision(), ..resp }))
    }

    async fn set(&self, req: Request<BudgetsSet>) -> RpcResult<ThroughputResponse> {
        let activated = self.limiter.set(req.into_inner()).await?;
        let mut resp = self.show(Request::new(ThroughputShowRequest {})).await?;
        resp.get_mut().new_format = activated.map_or(0, orrery_proto::Format::to_wire);
        Ok(resp)
    }
}
