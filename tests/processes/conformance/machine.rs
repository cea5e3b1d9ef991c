//! Runs scripts against an in-process state machine, without the network, Raft or request
//! validation.

use orrery_proto::{
    command::{Command, command::Operation},
    etcdserverpb::{
        HashKvResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseStatus,
        LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
    },
};
use orrery_requests::Error;
use orrery_state_machine::{ApplyResult, Entry, Payload, Reply, StateMachine, View};
use orrery_storage::{Location, Storage};
use orrery_tables::mvcc::compaction;
use orrery_types::{LeaseId, LogId, Revision};
use tonic::Status;

use super::{
    request::Request,
    response::{self, Formatter, Lines},
};

/// A state machine with its own in-memory store.
pub(crate) struct Machine {
    storage: Storage,
    machine: StateMachine,
    index: u64,
}

impl Machine {
    pub(crate) fn new() -> Machine {
        let storage = Storage::open(Location::Memory).unwrap();
        Machine { machine: StateMachine::open(storage.clone()).unwrap(), storage, index: 0 }
    }

    /// Executes a request. Returns `None` if the state machine does not handle it.
    pub(crate) fn execute(&mut self, request: Request) -> Option<Lines> {
        Some(match self.dispatch(request)? {
            Ok(lines) => lines,
            Err(error) => response::error(&Status::from(error)),
        })
    }

    fn dispatch(&mut self, request: Request) -> Option<Result<Lines, Error>> {
        let fmt = Formatter::default();
        let operation = match request {
            Request::Put(put) => Operation::Put(put),
            Request::Delete(delete) => Operation::DeleteRange(delete),
            Request::Txn(txn) => Operation::Txn(txn),
            Request::Compact(compact) => Operation::Compact(compact),
            // The proposer assigns the ID and enforces the minimum TTL.
            Request::Grant(LeaseGrantRequest { id: 0, .. }) => return None,
            Request::Grant(grant) => Operation::LeaseGrant(grant),
            Request::Alarm(alarm) => Operation::Alarm(alarm),
            Request::Revoke(id) => Operation::LeaseRevoke(LeaseRevokeRequest { id }),
            Request::Range(range) | Request::RangeStream(range) => {
                let read = self.view().keys().range(&range).map_err(Error::from);
                return Some(read.map(|range| fmt.range(&range)));
            }
            Request::HashKv(revision) => {
                let hash = self.view().keys().hash_kv(revision).map_err(Error::from);
                return Some(hash.map(|result| {
                    fmt.hash_kv(&HashKvResponse {
                        header: Some(self.header()),
                        hash: result.hash,
                        compact_revision: result.compact_revision.map_or(-1, Revision::get),
                        hash_revision: result.hash_revision,
                    })
                }));
            }
            Request::TimeToLive(req) => return Some(Ok(self.time_to_live(&req))),
            Request::Leases => return Some(Ok(self.leases())),
            Request::KeepAlive(_)
            | Request::Watch { .. }
            | Request::Cancel { .. }
            | Request::Progress { .. }
            | Request::Events { .. }
            | Request::Next { .. }
            | Request::Silence { .. }
            | Request::Lock { .. }
            | Request::Unlock(_)
            | Request::Campaign { .. }
            | Request::Forge { .. }
            | Request::Proclaim { .. }
            | Request::Leader(_)
            | Request::Resign { .. }
            | Request::Observe(_)
            | Request::Finish(_)
            | Request::Join(_)
            | Request::Pending(_)
            | Request::Sleep(_)
            | Request::Auth(_) => return None,
        };
        Some(self.apply(operation))
    }

    fn apply(&mut self, operation: Operation) -> Result<Lines, Error> {
        self.index += 1;
        let command = Command { operation: Some(operation), ..Command::default() };
        let id = LogId { term: 1, node: 1, index: self.index };
        let entry = Entry { id, payload: Payload::Command(command) };
        let ApplyResult { reply, .. } = self.machine.apply(vec![entry]).unwrap().remove(0);
        let fmt = Formatter::default();
        Ok(match reply.map_err(Error::Rejected)? {
            Reply::Put(put) => fmt.put(&put),
            Reply::DeleteRange(delete) => fmt.delete(&delete),
            Reply::Txn(txn) => fmt.txn(&txn),
            Reply::LeaseGrant(grant) => fmt.grant(&grant),
            Reply::Compact(_) => {
                compaction::finish(&self.storage).unwrap();
                fmt.header_only(Some(&self.header()))
            }
            Reply::Done | Reply::Copied | Reply::BudgetsSet => {
                fmt.header_only(Some(&self.header()))
            }
            Reply::Alarm(alarms) => fmt.alarm(&alarms),
            reply @ (Reply::Members { .. } | Reply::TokenIssued { .. }) => {
                panic!("unexpected reply {reply:?}")
            }
        })
    }

    fn view(&self) -> View {
        View::new(self.storage.snapshot()).unwrap()
    }

    fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.machine.revision().get(), ..ResponseHeader::default() }
    }

    /// Reports the full TTL, because only the leader tracks the remaining time.
    fn time_to_live(&self, req: &LeaseTimeToLiveRequest) -> Lines {
        let view = self.view();
        let id = LeaseId::from_wire(req.id);
        let lease = id.and_then(|id| view.lease(id).unwrap());
        let keys = lease.filter(|_| req.keys).map(|lease| view.lease_keys(lease.id).unwrap());
        let (ttl, granted_ttl) = lease.map_or((-1, 0), |lease| (lease.ttl_secs, lease.ttl_secs));
        let keys = keys.unwrap_or_default();
        let header = Some(self.header());
        let resp = LeaseTimeToLiveResponse { header, id: req.id, ttl, granted_ttl, keys };
        Formatter::default().time_to_live(&resp)
    }

    fn leases(&self) -> Lines {
        let leases = self.view().leases().unwrap();
        let leases = leases.iter().map(|lease| LeaseStatus { id: lease.id.get() }).collect();
        Formatter::default().leases(&LeaseLeasesResponse { header: Some(self.header()), leases })
    }
}
