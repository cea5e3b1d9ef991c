//! Asks all members for their reports at once, within one deadline.
//!
//! Each endpoint is first asked for a brief report, whose membership list gives the other members'
//! client URLs. Members also pass on their peers' reports, so one endpoint is enough.

use std::time::Duration;

use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, transport::Channel};

use super::{Target, etcd};
use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::{Exit, Failure, failed},
};
use orrery_diagnosis::{EndpointFailure, Observation, UNCONFIRMED_ACCESS};
use orrery_input::secrets::redact_url;
use orrery_proto::{
    EtcdError,
    diagnosis::{
        Depth, DiagnoseRequest, DiagnoseResponse, FailureCause, MemberReport,
        diagnosis_client::DiagnosisClient,
    },
    mark::now_ms,
};

/// Time for asking a process that refuses gRPC why it does.
const REASON_TIMEOUT: Duration = Duration::from_millis(700);

/// How a waiting member's `/readyz` starts.
const WAITING: &str = "[-]membership failed: ";

/// What was collected.
#[derive(Default)]
pub(crate) struct Collected {
    pub(crate) observation: Observation,
    /// The ID and endpoint of each member that responded directly.
    pub(crate) endpoints: Vec<(u64, String)>,
}

#[derive(Clone)]
struct Endpoint {
    url: String,
    /// The cluster and the member that advertise the URL, unless the user gave it.
    owner: Option<(u64, u64)>,
}

enum Reply {
    /// The channel is set if the member can give a detailed report.
    Brief(Box<MemberReport>, Option<Channel>),
    /// A report from etcd's API, for a user who may not have the full one.
    Denied(Box<MemberReport>),
    Detailed(DiagnoseResponse),
    Failed(Failure),
    Waiting(String),
}

struct Collector<'a> {
    connection: &'a Connection,
    deadline: Instant,
    /// All URLs that were asked.
    urls: Vec<String>,
    requests: FuturesUnordered<LocalBoxFuture<'a, (Endpoint, Reply)>>,
    collected: Collected,
}

/// Collects the reports of all members that respond within the timeout.
///
/// # Errors
/// Fails if a flag or a file that it names is invalid, or no member accepts the credentials.
pub(crate) async fn collect(target: &Target) -> Result<Collected, Failure> {
    let (connection, deadline) = (&target.connection, Instant::now() + target.timeout);
    let (urls, requests, collected) = Default::default();
    let mut collector = Collector { connection, deadline, urls, requests, collected };
    for endpoint in connection.endpoints() {
        collector.ask(Endpoint { url: connection.url(endpoint), owner: None });
    }
    while let Some((endpoint, reply)) = collector.requests.next().await {
        collector.handle(endpoint, reply)?;
    }
    let mut collected = collector.collected;
    // A denial says nothing about the cluster's health.
    let Observation { reports, failures, .. } = &collected.observation;
    if let Some(denied) =
        failures.iter().find(|f| reports.is_empty() && f.cause == FailureCause::Denied)
    {
        return Err(failed(format!("access is denied: {}; check --user", denied.error)));
    }
    collected.observation.certificates =
        orrery_tls::file_expiries(&Vec::from_iter(connection.certificates()));
    collected.observation.now = now_ms() / 1000;
    collected.observation.failures.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    Ok(collected)
}

impl<'a> Collector<'a> {
    fn ask(&mut self, endpoint: Endpoint) {
        if !self.urls.contains(&endpoint.url) {
            self.urls.push(endpoint.url.clone());
            let (connection, url) = (self.connection, endpoint.url.clone());
            let deadline = self.deadline;
            self.push(endpoint, async move { brief(connection, &url, deadline).await });
        }
    }

    fn push(&mut self, endpoint: Endpoint, request: impl Future<Output = Reply> + 'a) {
        let timed_out = |_| Reply::Failed(Failure::new(Exit::Interrupted, "timed out"));
        let request = timeout_at(self.deadline, Box::pin(request));
        self.requests.push(
            request.map(move |reply| (endpoint, reply.unwrap_or_else(timed_out))).boxed_local(),
        );
    }

    fn handle(&mut self, endpoint: Endpoint, reply: Reply) -> Result<(), Failure> {
        let (error, cause) = match reply {
            // An advertised URL such as `localhost` may lead somewhere else from here.
            Reply::Brief(report, _)
                if endpoint.owner.is_some_and(|ids| !is_same_member(&report, ids)) =>
            {
                ("another member responds there".to_owned(), FailureCause::NoResponse)
            }
            Reply::Brief(report, channel) => {
                self.on_brief(endpoint, *report, channel);
                return Ok(());
            }
            Reply::Denied(report) => {
                self.collected.observation.is_denied = true;
                return self.handle(endpoint, Reply::Brief(report, None));
            }
            Reply::Detailed(DiagnoseResponse { reports, quotas, migrations }) => {
                reports.into_iter().for_each(|report| self.add(report));
                let observation = &mut self.collected.observation;
                if quotas.len() + migrations.len()
                    > observation.quotas.len() + observation.migrations.len()
                {
                    observation.quotas = quotas;
                    // What goes into a support bundle must not depend on the member's release.
                    observation.migrations =
                        migrations.iter().map(|it| it.without_keys()).collect();
                }
                return Ok(());
            }
            // The brief report stands.
            _ if self.collected.endpoints.iter().any(|(_, url)| *url == endpoint.url) => {
                return Ok(());
            }
            Reply::Failed(failure) if failure.exit == Exit::Error && endpoint.owner.is_none() => {
                return Err(failure);
            }
            Reply::Failed(failure) => {
                let prefix = format!("{}: transport error: ", redact_url(&endpoint.url));
                (failure.message.trim_start_matches(&prefix).to_owned(), failure.cause)
            }
            Reply::Waiting(reason) => (reason, FailureCause::Waiting),
        };
        let (member, endpoint) = (endpoint.owner.map(|(_, id)| id), redact_url(&endpoint.url));
        self.collected.observation.failures.push(EndpointFailure {
            endpoint,
            member,
            error,
            cause,
        });
        Ok(())
    }

    fn on_brief(&mut self, endpoint: Endpoint, report: MemberReport, channel: Option<Channel>) {
        self.collected.endpoints.push((report.id, endpoint.url.clone()));
        // Credentials must not be sent in plaintext unless the user chose that.
        let is_allowed =
            |url: &&String| url.starts_with("https") || !endpoint.url.starts_with("https");
        let others = report.members.iter().filter_map(|listed| listed.member.as_ref());
        for member in others.filter(|member| member.id != report.id && endpoint.owner.is_none()) {
            if let Some(url) = member.client_ur_ls.iter().find(is_allowed) {
                self.ask(Endpoint {
                    url: url.clone(),
                    owner: Some((report.cluster_id, member.id)),
                });
            }
        }
        self.add(report);
        if let Some(channel) = channel {
            let depth = if endpoint.owner.is_none() { Depth::Cluster } else { Depth::Links };
            let request = diagnose(self.connection, channel, depth);
            let reply = |result: Result<_, _>| {
                result.map_or_else(|s| Reply::Failed(rpc_failure(s)), Reply::Detailed)
            };
            self.push(endpoint, request.map(reply));
        }
    }

    /// Keeps the most detailed report of each member.
    fn add(&mut self, report: MemberReport) {
        let reports = &mut self.collected.observation.reports;
        let detail = |report: &MemberReport| {
            (report.links.len(), report.care.as_ref().map(|care| care.flags.len()))
        };
        match reports
            .iter_mut()
            .find(|old| (old.cluster_id, old.id) == (report.cluster_id, report.id))
        {
            Some(old) if detail(&report) > detail(old) => *old = report,
            Some(_) => (),
            None => reports.push(report),
        }
    }
}

/// A member that was recovered by force is still the same one, although its cluster ID is new.
fn is_same_member(report: &MemberReport, (cluster, member): (u64, u64)) -> bool {
    report.id == member
        && (report.cluster_id == cluster || report.former_cluster_ids.contains(&cluster))
}

async fn brief(connection: &Connection, url: &str, deadline: Instant) -> Reply {
    let attempt = async {
        let channel = connection.dial(url).await?;
        match diagnose(connection, channel.clone(), Depth::Local).await {
            Ok(response) => {
                let report =
                    response.reports.into_iter().next().ok_or_else(|| failed("empty response"))?;
                Ok(Reply::Brief(Box::new(report), Some(channel)))
            }
            // A user who is not root. Without a quorum, the member does not serve etcd's API.
            Err(status) if EtcdError::of(&status).is_some_and(EtcdError::is_denial) => {
                Ok(match timeout_at(deadline, etcd::report(connection, url, channel)).await {
                    Ok(Ok(report)) => Reply::Denied(Box::new(report)),
                    Ok(Err(_)) | Err(_) => Reply::Failed(rpc_failure(status)),
                })
            }
            Err(status) if status.message() == UNCONFIRMED_ACCESS => {
                Ok(Reply::Waiting(UNCONFIRMED_ACCESS.to_owned()))
            }
            // etcd has no such service.
            Err(status) if is_declined(&status) => {
                Ok(Reply::Brief(Box::new(etcd::report(connection, url, channel).await?), None))
            }
            Err(status) => Err(rpc_failure(status)),
        }
    };
    let failure: Failure = match attempt.await {
        Ok(reply) => return reply,
        Err(failure) => failure,
    };
    match timeout(REASON_TIMEOUT, connection.get(url, "/readyz")).await {
        Ok(Ok((503, body))) if body.starts_with(WAITING) => {
            Reply::Waiting(body[WAITING.len()..].trim().to_owned())
        }
        // With TLS 1.3, a rejected client certificate shows only on the first read.
        Ok(Err(error)) if orrery_tls::is_alert(&error) => Reply::Failed(
            Failure::new(Exit::Interrupted, format!("tls: {error}"))
                .with_cause(FailureCause::of_dial(&error)),
        ),
        _ => Reply::Failed(failure),
    }
}

/// Returns whether the server itself sent this status. Transport errors have a source.
fn is_declined(status: &tonic::Status) -> bool {
    std::error::Error::source(status).is_none() && status.code() != Code::Cancelled
}

/// Asks one member for its report, which needs no quorum.
pub(crate) async fn diagnose(
    connection: &Connection,
    channel: Channel,
    depth: Depth,
) -> Result<DiagnoseResponse, tonic::Status> {
    let (user, password) = connection.login().ok().flatten().unwrap_or_default();
    let request =
        DiagnoseRequest { depth: depth.into(), user: user.into(), password: password.into() };
    Ok(DiagnosisClient::new(channel).diagnose(request).await?.into_inner())
}
