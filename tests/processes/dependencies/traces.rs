//! The trace collector.

use std::{future::pending, net::SocketAddr, time::Duration};

use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
    trace_service_server::{TraceService, TraceServiceServer},
};
use tokio::{net::TcpListener, time::sleep};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

use super::member::{Fault, Member};

struct Collector(Fault);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        match self.0 {
            Fault::Hung => pending().await,
            Fault::Slow => sleep(Duration::from_secs(6)).await,
            Fault::Full => return Err(Status::resource_exhausted("the queue is full")),
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

async fn tolerates(fault: Fault) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().add_service(TraceServiceServer::new(Collector(fault)));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    check_member(address).await;
}

/// Checks that a member serves, names the failing collector at `address`, and stops in order.
async fn check_member(address: SocketAddr) {
    let flags = [
        "--enable-distributed-tracing",
        "--distributed-tracing-sampling-rate=1000000",
        &format!("--distributed-tracing-address={address}"),
    ];
    let mut member = Member::start("no file", &flags).await;
    member.put(1).await.unwrap();
    member.reports(&[&format!("m0: the trace collector {address}")]).await;
    member.put(1).await.unwrap();
    member.stops().await;
}

#[tokio::test]
async fn tolerates_hung_slow_and_full_trace_collectors() {
    futures::future::join_all([Fault::Hung, Fault::Slow, Fault::Full].map(tolerates)).await;
}

#[tokio::test]
async fn tolerates_trace_collector_that_never_completes_a_handshake() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    check_member(listener.local_addr().unwrap()).await;
}
