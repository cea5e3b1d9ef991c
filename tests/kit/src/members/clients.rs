//! Connections to a test cluster's members.

use std::{error::Error, future::poll_fn};

use etcd_client::{Client, ConnectOptions};
use tonic::{
    body::Body,
    codegen::{Service, http},
    transport::{Channel, Endpoint},
};

use super::Cluster;
use crate::wait::{DEADLINE, expect, until};

/// The page that tells whether a member is healthy. Some tests start on data with an alarm.
const HEALTH: &str = "/health?exclude=NOSPACE";

impl Cluster {
    /// Waits for a leader among the members that are not paused, and returns its index.
    pub async fn leader(&self) -> usize {
        until("a leader", async || {
            for (i, member) in self.members.iter().enumerate() {
                if member.is_running() && is_leader(&mut self.client(i).await).await {
                    return Ok(i);
                }
            }
            Err("no member leads")
        })
        .await
    }

    /// Requests `/health` over a gRPC channel, which has the cluster's TLS settings.
    pub(super) async fn check_health(&self, i: usize) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut channel = self.grpc_endpoint(i)?.connect().await?;
        poll_fn(|context| channel.poll_ready(context)).await?;
        let status = channel.call(http::Request::get(HEALTH).body(Body::empty())?).await?.status();
        // Some tests move the page to another port, or allow it only for other hosts.
        Ok(expect(status.is_success() || status.is_client_error(), status)?)
    }

    /// Returns a client pinned to one member.
    pub async fn client(&self, i: usize) -> Client {
        let endpoints = [self.members[i].client_port.url()];
        let client = Client::connect(endpoints, Some(self.client_options())).await;
        client.expect("the endpoint is a URL")
    }

    /// Opens a gRPC channel to one member, with the cluster's TLS settings.
    pub async fn channel(&self, i: usize) -> Channel {
        self.grpc_endpoint(i).unwrap().connect().await.unwrap()
    }

    fn grpc_endpoint(&self, i: usize) -> Result<Endpoint, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(self.endpoint(i))?;
        self.setup.tls.clone().into_iter().try_fold(endpoint, Endpoint::tls_config)
    }

    /// Returns the connection options for this cluster, without user credentials.
    pub fn client_options(&self) -> ConnectOptions {
        match &self.setup.tls {
            Some(tls) => client_options().with_tls(tls.clone()),
            None => client_options(),
        }
    }
}

/// Returns a client for one endpoint. It connects lazily and reconnects as needed.
pub async fn client(endpoint: &str) -> Client {
    Client::connect([endpoint], Some(client_options())).await.expect("the endpoint is a URL")
}

fn client_options() -> ConnectOptions {
    ConnectOptions::new().with_connect_timeout(DEADLINE).with_timeout(DEADLINE)
}

async fn is_leader(client: &mut Client) -> bool {
    let Ok(status) = client.status().await else { return false };
    status.header().is_some_and(|header| header.member_id() == status.leader())
}
