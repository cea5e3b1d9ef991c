//! Workload client: sends requests to one member and records each call. Never resends a write.

use std::{error::Error, time::Duration};

use futures::stream;
use orrery_proto::{
    etcdserverpb::{
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, TxnRequest, kv_client::KvClient,
        lease_client::LeaseClient, request_op::Request as TxnOp,
    },
    v3electionpb::election_client::ElectionClient,
    v3lockpb::lock_client::LockClient,
};
use tonic::{Code, Status};

use crate::{
    access::{self, Connection},
    bulk,
    history::{Call, Failure, Kind, MemberIndex, Nanos, Op, Outcome, Process, Request, RpcReply},
    recorder::Recorder,
};

/// Longer than a healthy response time, shorter than a typical fault.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Definite errors from the lock and election services when the session or leadership is gone.
const SESSION_ERRORS: [&str; 3] = ["mutex: session is expired", "election: not leader", NO_LEADER];

/// Error returned by `Leader` when there is no leader.
pub(crate) const NO_LEADER: &str = "election: no leader";

/// Message with which a degraded member redirects a request. etcd's Go client then resends even a
/// write, so the member must never apply it.
const REDIRECTED: &str = "there is no connection available";

/// Error of a failed call.
#[derive(Clone, Debug, PartialEq)]
pub enum CallError {
    /// The request definitely had no effect.
    Definite(Failure),
    /// The request may have had an effect.
    Indefinite(Failure),
}

impl CallError {
    /// Creates a definite error that originates in the client.
    pub(crate) fn definite(code: &str, message: &str) -> CallError {
        CallError::Definite(Failure { code: code.to_owned(), message: message.to_owned() })
    }

    /// Marks the error as definite, for an op that failed before sending its write.
    pub(crate) fn into_definite(self) -> CallError {
        CallError::Definite(self.failure().clone())
    }

    pub fn failure(&self) -> &Failure {
        match self {
            CallError::Definite(failure) | CallError::Indefinite(failure) => failure,
        }
    }

    /// Returns whether the member was unreachable or declined to serve the request.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.failure().code == "Unavailable"
    }

    pub fn kind(&self) -> Kind {
        match self {
            CallError::Definite(_) => Kind::Fail,
            CallError::Indefinite(_) => Kind::Info,
        }
    }
}

/// A Jepsen process connected to one member.
#[derive(Debug)]
pub struct Client {
    recorder: Recorder,
    process: Process,
    member: MemberIndex,
    connection: Connection,
    timeout: Duration,
}

impl Client {
    pub fn new(recorder: Recorder, member: MemberIndex) -> Client {
        let process = recorder.new_process();
        Client { recorder, process, member, connection: access::client(member), timeout: TIMEOUT }
    }

    pub fn member(&self) -> MemberIndex {
        self.member
    }

    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    pub fn now(&self) -> Nanos {
        self.recorder.now()
    }

    /// Overrides the timeout, for blocking requests.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Switches to another member, keeping the process ID.
    pub fn move_to(&mut self, member: MemberIndex) {
        self.member = member;
        self.connection = access::client(member);
    }

    /// Sends one request and records its outcome in the history.
    ///
    /// # Errors
    /// Fails with a definite or indeterminate error if the request does not succeed.
    pub async fn call<A>(&mut self, request: impl Into<Request>) -> Result<A, CallError>
    where
        A: TryFrom<RpcReply>,
    {
        let request = request.into();
        let began = self.now();
        let result = tokio::time::timeout(self.timeout, self.send(request.clone())).await;
        let result = result.unwrap_or_else(|_| {
            Err(Status::deadline_exceeded(format!("timed out after {:?}", self.timeout)))
        });
        let outcome = match result {
            Ok(resp) => Outcome::Ok(resp),
            Err(status) => {
                let failure = failure(&status);
                match is_read_only(&request) || is_definite(&status) {
                    true => Outcome::Fail(failure),
                    false => Outcome::Info(failure),
                }
            }
        };
        let call = Call {
            process: self.process,
            member: self.member,
            began,
            ended: self.now(),
            request,
            outcome: outcome.clone(),
        };
        self.recorder.history().calls.push(call);
        match outcome {
            Outcome::Ok(resp) => resp.try_into().map_err(|_| {
                let code = "Internal".to_owned();
                CallError::Indefinite(Failure { code, message: "wrong response type".to_owned() })
            }),
            Outcome::Fail(failure) => Err(CallError::Definite(failure)),
            Outcome::Info(failure) => {
                self.process = self.recorder.new_process();
                Err(CallError::Indefinite(failure))
            }
        }
    }

    /// Renews a lease. If the stream ends with `Unavailable`, resumes it at each other member in
    /// turn, as etcd's clients do. Every attempt is recorded as a call.
    ///
    /// # Errors
    /// Fails with the error of the last attempt.
    pub async fn keep_alive(&mut self, id: i64) -> Result<LeaseKeepAliveResponse, CallError> {
        let members = self.recorder.history().run.members;
        let mut result = self.call(LeaseKeepAliveRequest { id }).await;
        for step in 1..members {
            if !result.as_ref().is_err_and(CallError::is_unavailable) {
                break;
            }
            let mut other = Client::new(self.recorder.clone(), (self.member + step) % members);
            result = other.call(LeaseKeepAliveRequest { id }).await;
        }
        result
    }

    /// Returns the process ID. Read it before an op's first call, which may change it.
    pub fn process(&self) -> Process {
        self.process
    }

    pub fn record(&self, op: Op) {
        self.recorder.history().ops.push(op);
    }

    async fn send(&self, request: Request) -> Result<RpcReply, Status> {
        let connection = || self.connection.clone();
        let kv = || KvClient::new(connection()).max_decoding_message_size(usize::MAX);
        let lease = || LeaseClient::new(connection());
        let lock = || LockClient::new(connection());
        let election = || ElectionClient::new(connection());
        Ok(match request {
            Request::Range(req) => kv().range(req).await?.into_inner().into(),
            Request::Put(req) => kv().put(bulk::pad(req)).await?.into_inner().into(),
            Request::DeleteRange(req) => kv().delete_range(req).await?.into_inner().into(),
            Request::Txn(req) => kv().txn(req).await?.into_inner().into(),
            // With authentication enabled, only root may compact.
            Request::Compact(req) => {
                let mut kv = KvClient::new(access::operator(self.member));
                kv.compact(req).await?.into_inner().into()
            }
            Request::LeaseGrant(req) => lease().lease_grant(req).await?.into_inner().into(),
            Request::LeaseRevoke(req) => lease().lease_revoke(req).await?.into_inner().into(),
            Request::LeaseKeepAlive(req) => {
                // Keep the request stream open until the response arrives.
                let requests = futures::StreamExt::chain(stream::iter([req]), stream::pending());
                let mut responses = lease().lease_keep_alive(requests).await?.into_inner();
                let resp = responses.message().await?;
                resp.ok_or_else(|| Status::unavailable("the stream ended"))?.into()
            }
            Request::LeaseTimeToLive(req) => {
                lease().lease_time_to_live(req).await?.into_inner().into()
            }
            Request::Lock(req) => lock().lock(req).await?.into_inner().into(),
            Request::Unlock(req) => lock().unlock(req).await?.into_inner().into(),
            Request::Campaign(req) => election().campaign(req).await?.into_inner().into(),
            Request::Proclaim(req) => election().proclaim(req).await?.into_inner().into(),
            Request::Leader(req) => election().leader(req).await?.into_inner().into(),
            Request::Resign(req) => election().resign(req).await?.into_inner().into(),
        })
    }
}

fn failure(status: &Status) -> Failure {
    let mut message = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        message = format!("{message}: {error}");
        cause = error.source();
    }
    Failure { code: format!("{:?}", status.code()), message }
}

/// Returns whether the request cannot change any state.
pub(crate) fn is_read_only(request: &Request) -> bool {
    match request {
        Request::Range(_) | Request::LeaseTimeToLive(_) | Request::Leader(_) => true,
        Request::Txn(TxnRequest { success, failure, .. }) => {
            let mut operations = success.iter().chain(failure);
            operations.all(|op| matches!(op.request, Some(TxnOp::RequestRange(_))))
        }
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::Lock(_)
        | Request::Unlock(_)
        | Request::Campaign(_)
        | Request::Proclaim(_)
        | Request::Resign(_) => false,
    }
}

/// Returns whether the request was definitely rejected or never sent.
fn is_definite(status: &Status) -> bool {
    match status.code() {
        // etcd may have applied a request that it fails with "space exceeded".
        Code::ResourceExhausted => !status.message().contains("space exceeded"),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => true,
        Code::Unknown if SESSION_ERRORS.contains(&status.message()) => true,
        Code::Unavailable if status.message() == REDIRECTED => true,
        Code::Unavailable | Code::Unknown | Code::Internal => never_connected(status),
        Code::Ok | Code::Cancelled | Code::DeadlineExceeded | Code::Aborted | Code::DataLoss => {
            false
        }
    }
}

fn never_connected(status: &Status) -> bool {
    failure(status).message.contains("tcp connect error")
}

#[cfg(test)]
mod tests {
    use orrery_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

    use super::*;

    #[test]
    fn classifies_read_only_requests() {
        let range = RequestOp { request: Some(TxnOp::RequestRange(RangeRequest::default())) };
        let put = RequestOp { request: Some(TxnOp::RequestPut(PutRequest::default())) };
        let txn = |operations: &[&RequestOp]| {
            let success = operations.iter().copied().cloned().collect();
            Request::Txn(TxnRequest { success, ..Default::default() })
        };
        assert!(is_read_only(&txn(&[&range, &range])));
        assert!(!is_read_only(&txn(&[&range, &put])));
        assert!(!is_read_only(&PutRequest::default().into()));
    }

    #[test]
    fn only_the_exact_redirection_is_definite() {
        assert!(is_definite(&Status::unavailable("there is no connection available")));
        assert!(!is_definite(&Status::unknown("there is no connection available")));
        assert!(!is_definite(&Status::unavailable("m1: there is no connection available")));
    }

    #[test]
    fn timeouts_are_indeterminate() {
        assert!(!is_definite(&Status::deadline_exceeded("")));
        assert!(!is_definite(&Status::unavailable("etcdserver: request timed out")));
        assert!(is_definite(&Status::failed_precondition("etcdserver: too many operations")));
        assert!(!is_definite(&Status::unknown("transport error")));
        assert!(is_definite(&Status::unknown("election: not leader")));
    }
}
