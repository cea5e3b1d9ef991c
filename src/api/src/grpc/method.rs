//! The table of gRPC methods: name, streaming kind, learner support and required access.

use orrery_requests::RequiredRole;

/// The streaming kind of a method, as in the `grpc_type` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Unary,
    ServerStream,
    BidiStream,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Unary => "unary",
            Kind::ServerStream => "server_stream",
            Kind::BidiStream => "bidi_stream",
        }
    }

    pub(crate) fn is_stream(self) -> bool {
        match self {
            Kind::Unary => false,
            Kind::ServerStream | Kind::BidiStream => true,
        }
    }
}

/// Whether a learner that is to become a voter serves a method: only if it needs no consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Learner {
    Allowed,
    /// Depends on the request, so the handler checks `Readiness` itself.
    PerRequest,
    Denied,
}

/// When etcd's Go client repeats a call, as set in its `retry.go` from 3.5 to 3.7.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Its retries are off for all streams.
    Never,
    /// Its watcher and its lessor reopen their streams themselves.
    Reopen,
    /// After the statuses that `retry.rs` lists.
    NonRepeatable,
    /// Also after any `Unavailable`.
    Repeatable,
}

/// The ways in which RPCs are redirected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedirectKind {
    /// Fails while it waits for other members, unless it has had an effect.
    Call,
    /// Ends when this member's events are late.
    Watch,
    /// Ends when this member cannot reach the leader.
    KeepAlive,
}

/// The access that a method requires while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Any caller, even with an invalid token: the method issues a new token or ignores it.
    Open,
    Needs(RequiredRole),
    /// Depends on the request. Checked by the handler against its view, or at apply time.
    Dynamic,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    pub service: &'static str,
    pub name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) learner: Learner,
    pub(crate) access: Access,
}

impl Method {
    const fn on_learner(self, learner: Learner) -> Method {
        Method { learner, ..self }
    }

    pub(crate) fn is_txn(&self) -> bool {
        self.service == KV && self.name == "Txn"
    }

    /// Returns whether the method may use the fast path, which performs no access check.
    pub(crate) fn has_fast_path(&self) -> bool {
        self.service == KV && self.kind == Kind::Unary && self.access == Access::Dynamic
    }

    /// Returns whether a witness serves the method: status and membership only.
    pub(crate) fn is_cluster_status(&self) -> bool {
        let id = (self.service, self.name);
        matches!(
            id,
            (MAINTENANCE, "Status") | (CLUSTER, "MemberList") | (REGIONS, "Show") | (DIAGNOSIS, _)
        )
    }

    /// Returns whether a member that has not caught up since its start serves the method, for
    /// diagnosis and recovery. `Status` is not one of them: clients compact and watch at the
    /// revision in its header.
    pub(crate) fn is_served_while_starting(&self) -> bool {
        let id = (self.service, self.name);
        matches!(id, (REGIONS, "Show" | "ForceRecover") | (DIAGNOSIS | HEALTH, _))
    }

    /// Returns whether the method returns data from this member's keys or leases.
    pub(crate) fn serves_data(&self) -> bool {
        matches!(self.service, KV | WATCH | LEASE | LOCK | ELECTION)
            || matches!(
                (self.service, self.name),
                (MAINTENANCE, "Snapshot") | (CARE, "History" | "Blame")
            )
    }

    /// Returns whether the audit log names each caller: the method administers the cluster, or
    /// returns all of its data. That is assumed of every method that is not listed here.
    pub(crate) fn is_administrative(&self) -> bool {
        !matches!(
            (self.service, self.name),
            (KV | WATCH | LEASE | AUTH | LOCK | ELECTION | DIAGNOSIS | HEALTH, _)
                | (CLUSTER, "MemberList")
                | (REGIONS | THROUGHPUT, "Show")
                | (CLUSTERS, "List")
                | (MAINTENANCE, "Alarm" | "Status" | "Hash" | "HashKV")
                | (CARE, "Status" | "Resolve" | "History" | "Blame" | "CheckClocks")
        )
    }

    pub(crate) fn retry_policy(&self) -> RetryPolicy {
        match (self.service, self.name) {
            (WATCH, _) | (LEASE, "LeaseKeepAlive") => RetryPolicy::Reopen,
            _ if self.kind.is_stream() => RetryPolicy::Never,
            (KV, "Range")
            | (LEASE, _)
            | (CLUSTER, "MemberList")
            | (MAINTENANCE, "Alarm" | "Status" | "Hash" | "HashKV" | "MoveLeader")
            | (AUTH, "UserList" | "UserGet" | "RoleList" | "RoleGet") => RetryPolicy::Repeatable,
            _ => RetryPolicy::NonRepeatable,
        }
    }

    /// Returns whether the method waits in the queue of a lock or an election.
    pub(crate) fn waits_in_queue(&self) -> bool {
        matches!((self.service, self.name), (LOCK, "Lock") | (ELECTION, "Campaign"))
    }

    /// Returns how a degraded member sends the method's callers elsewhere. `None` for methods that
    /// are not repeated, address one member, administer the cluster, or consist of several writes.
    pub(crate) fn redirection(&self) -> Option<RedirectKind> {
        match (self.service, self.name) {
            _ if self.retry_policy() == RetryPolicy::Never => None,
            (WATCH, _) => Some(RedirectKind::Watch),
            (LEASE, "LeaseKeepAlive") => Some(RedirectKind::KeepAlive),
            (KV | LEASE | AUTH, _) | (CLUSTER, "MemberList") => Some(RedirectKind::Call),
            _ => None,
        }
    }

    /// Returns whether a call stays until its client ends it.
    pub(crate) fn is_lasting(&self) -> bool {
        self.is_long_lived() && !matches!(self.service, KV | MAINTENANCE)
    }

    /// Returns the memory of a decoded request, as a multiple of its size. A list of empty messages
    /// takes about 100 times its size, which is assumed of every service that is not listed here.
    pub(crate) fn request_expansion(&self) -> usize {
        match self.service {
            // Keys and values are not copied, and the operations of a transaction are counted.
            KV | LEASE => 1,
            // Names are copied.
            WATCH | AUTH | LOCK | ELECTION | MAINTENANCE | HEALTH => 4,
            _ => 100,
        }
    }

    /// Returns whether the response is small, or the handler reserves its memory. For any other
    /// method, the interceptor reserves enough for the longest listing.
    pub(crate) fn bounds_its_response(&self) -> bool {
        match (self.service, self.name) {
            (LEASE, "LeaseLeases") | (MAINTENANCE, "Snapshot") => false,
            (AUTH, "UserGet" | "UserList" | "RoleGet" | "RoleList") => false,
            (KV | WATCH | LEASE | AUTH | LOCK | ELECTION, _) => true,
            (CLUSTER | MAINTENANCE | DIAGNOSIS | HEALTH, _) | (REGIONS, "Show") => true,
            _ => false,
        }
    }

    /// Returns whether an RPC may block indefinitely, so that shutdown must abort it.
    pub(crate) fn is_long_lived(&self) -> bool {
        self.waits_in_queue() || self.kind.is_stream()
    }
}

const fn method(service: &'static str, name: &'static str, kind: Kind, access: Access) -> Method {
    Method { service, name, kind, learner: Learner::Denied, access }
}

const USER: Access = Access::Needs(RequiredRole::User);
const ROOT: Access = Access::Needs(RequiredRole::Root);
const LINEARIZABLE_ROOT: Access = Access::Needs(RequiredRole::LinearizableRoot);

const KV: &str = "etcdserverpb.KV";
const WATCH: &str = "etcdserverpb.Watch";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const AUTH: &str = "etcdserverpb.Auth";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";
const REGIONS: &str = "orrery.Regions";
const CLUSTERS: &str = "orrery.Clusters";
const THROUGHPUT: &str = "orrery.Throughput";
const CARE: &str = "orrery.Care";
const DIAGNOSIS: &str = "orrery.Diagnosis";
const HEALTH: &str = "grpc.health.v1.Health";

pub const ALL: &[Method] = &[
    method(KV, "Range", Kind::Unary, Access::Dynamic).on_learner(Learner::PerRequest),
    method(KV, "RangeStream", Kind::ServerStream, Access::Dynamic),
    method(KV, "Put", Kind::Unary, Access::Dynamic),
    method(KV, "DeleteRange", Kind::Unary, Access::Dynamic),
    method(KV, "Txn", Kind::Unary, Access::Dynamic),
    method(KV, "Compact", Kind::Unary, ROOT),
    method(WATCH, "Watch", Kind::BidiStream, Access::Dynamic),
    method(LEASE, "LeaseGrant", Kind::Unary, USER),
    method(LEASE, "LeaseRevoke", Kind::Unary, USER),
    method(LEASE, "LeaseKeepAlive", Kind::BidiStream, Access::Dynamic),
    method(LEASE, "LeaseTimeToLive", Kind::Unary, USER),
    method(LEASE, "LeaseLeases", Kind::Unary, Access::Dynamic),
    method(CLUSTER, "MemberAdd", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTER, "MemberRemove", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTER, "MemberUpdate", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTER, "MemberList", Kind::Unary, Access::Dynamic),
    method(CLUSTER, "MemberPromote", Kind::Unary, LINEARIZABLE_ROOT),
    method(MAINTENANCE, "Alarm", Kind::Unary, Access::Dynamic),
    method(MAINTENANCE, "Status", Kind::Unary, USER).on_learner(Learner::Allowed),
    method(MAINTENANCE, "Defragment", Kind::Unary, ROOT).on_learner(Learner::Allowed),
    method(MAINTENANCE, "Hash", Kind::Unary, ROOT),
    method(MAINTENANCE, "HashKV", Kind::Unary, ROOT),
    method(MAINTENANCE, "Snapshot", Kind::ServerStream, Access::Dynamic)
        .on_learner(Learner::Allowed),
    method(MAINTENANCE, "MoveLeader", Kind::Unary, ROOT),
    method(MAINTENANCE, "Downgrade", Kind::Unary, LINEARIZABLE_ROOT),
    method(AUTH, "AuthEnable", Kind::Unary, Access::Dynamic),
    method(AUTH, "AuthDisable", Kind::Unary, Access::Dynamic),
    method(AUTH, "AuthStatus", Kind::Unary, Access::Needs(RequiredRole::Any)),
    method(AUTH, "Authenticate", Kind::Unary, Access::Open),
    method(AUTH, "UserAdd", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserGet", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserList", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserDelete", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserChangePassword", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserGrantRole", Kind::Unary, Access::Dynamic),
    method(AUTH, "UserRevokeRole", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleAdd", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleGet", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleList", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleDelete", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleGrantPermission", Kind::Unary, Access::Dynamic),
    method(AUTH, "RoleRevokePermission", Kind::Unary, Access::Dynamic),
    method(LOCK, "Lock", Kind::Unary, Access::Dynamic),
    method(LOCK, "Unlock", Kind::Unary, Access::Dynamic),
    method(ELECTION, "Campaign", Kind::Unary, Access::Dynamic),
    method(ELECTION, "Proclaim", Kind::Unary, Access::Dynamic),
    method(ELECTION, "Leader", Kind::Unary, Access::Dynamic),
    method(ELECTION, "Observe", Kind::ServerStream, Access::Dynamic),
    method(ELECTION, "Resign", Kind::Unary, Access::Dynamic),
    method(REGIONS, "Show", Kind::Unary, USER).on_learner(Learner::Allowed),
    method(REGIONS, "SetPriorities", Kind::Unary, Access::Dynamic),
    method(REGIONS, "Failover", Kind::Unary, Access::Dynamic),
    method(REGIONS, "Offline", Kind::Unary, Access::Dynamic),
    method(REGIONS, "Online", Kind::Unary, Access::Dynamic),
    method(REGIONS, "Configure", Kind::Unary, Access::Dynamic),
    method(REGIONS, "ForceRecover", Kind::Unary, Access::Dynamic).on_learner(Learner::Allowed),
    method(CLUSTERS, "Add", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTERS, "List", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTERS, "Cutover", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTERS, "Rollback", Kind::Unary, LINEARIZABLE_ROOT),
    method(CLUSTERS, "Delete", Kind::Unary, LINEARIZABLE_ROOT),
    method(THROUGHPUT, "Show", Kind::Unary, LINEARIZABLE_ROOT),
    method(THROUGHPUT, "Set", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "Status", Kind::Unary, ROOT),
    method(CARE, "Resolve", Kind::Unary, ROOT),
    method(CARE, "History", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "SetMembers", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "Blame", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "SetAudit", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "RotateKeys", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "SetCapacity", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "SetReadMode", Kind::Unary, LINEARIZABLE_ROOT),
    method(CARE, "CheckClocks", Kind::Unary, LINEARIZABLE_ROOT),
    method(DIAGNOSIS, "Diagnose", Kind::Unary, Access::Dynamic).on_learner(Learner::Allowed),
    method(HEALTH, "Check", Kind::Unary, Access::Open).on_learner(Learner::Allowed),
    method(HEALTH, "Watch", Kind::ServerStream, Access::Open).on_learner(Learner::Allowed),
];

/// Splits a `/service/method` path. Returns `None` for any other form.
pub(crate) fn split_path(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.split_once('/')
}

/// Returns the index in [`ALL`] of the method at `path`.
pub(crate) fn index_of(path: &str) -> Option<usize> {
    let (service, name) = split_path(path)?;
    // About 30 short comparisons on average, most of which stop at the length.
    ALL.iter().position(|method| method.name == name && method.service == service)
}

/// Returns whether the method at `path` may use the reserve of the memory account.
pub(crate) fn is_essential(path: &str) -> bool {
    matches!(
        split_path(path),
        Some((LEASE, "LeaseKeepAlive") | (MAINTENANCE, "Status") | (HEALTH | DIAGNOSIS, _))
    )
}

/// Returns whether the RPC at `path` is served on the connections that are reserved for probes.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(split_path(path), Some((HEALTH, "Check") | (DIAGNOSIS, _)))
}

pub(crate) fn is_service(service: &str) -> bool {
    ALL.iter().any(|method| method.service == service)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists every method by access level, so that a new method forces an explicit decision.
    #[test]
    fn every_method_has_expected_access() {
        let with = |access: Access| {
            let methods = ALL.iter().filter(|method| method.access == access);
            methods.map(|method| method.name).collect::<Vec<_>>()
        };
        assert_eq!(with(Access::Open), ["Authenticate", "Check", "Watch"]);
        assert_eq!(with(Access::Needs(RequiredRole::Any)), ["AuthStatus"]);
        assert_eq!(with(USER), ["LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "Status", "Show"]);
        // MoveLeader runs only on the leader, whose auth state is up to date.
        let local = ["Compact", "Defragment", "Hash", "HashKV", "MoveLeader"];
        assert_eq!(with(ROOT), [&local[..], &["Status", "Resolve"]].concat());
        let quorum = ["MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote", "Downgrade"];
        let migration = ["Add", "List", "Cutover", "Rollback", "Delete"];
        let linearizable = [
            &quorum[..],
            &migration,
            &["Show", "Set", "History", "SetMembers", "Blame", "SetAudit", "RotateKeys"],
            &["SetCapacity", "SetReadMode", "CheckClocks"],
        ]
        .concat();
        assert_eq!(with(LINEARIZABLE_ROOT), linearizable);
        let kv = ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Watch"];
        let leases = ["LeaseKeepAlive", "LeaseLeases", "MemberList", "Alarm", "Snapshot"];
        let auth = [
            "AuthEnable",
            "AuthDisable",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ];
        let locks = ["Lock", "Unlock", "Campaign", "Proclaim", "Leader", "Observe", "Resign"];
        // Root only. Root may also authenticate with a password in the request.
        let regions = [
            "SetPriorities",
            "Failover",
            "Offline",
            "Online",
            "Configure",
            "ForceRecover",
            "Diagnose",
        ];
        let dynamic = [&kv[..], &leases, &auth, &locks, &regions].concat();
        assert_eq!(with(Access::Dynamic), dynamic);
    }

    #[test]
    fn only_streams_that_the_client_reopens_are_redirected() {
        let streams = ALL.iter().filter(|m| m.kind.is_stream() && m.redirection().is_some());
        assert_eq!(streams.map(|m| m.name).collect::<Vec<_>>(), ["Watch", "LeaseKeepAlive"]);
    }

    #[test]
    fn finds_method_by_path() {
        for (i, method) in ALL.iter().enumerate() {
            assert_eq!(index_of(&format!("/{}/{}", method.service, method.name)), Some(i));
        }
        for path in ["", "/", "/etcdserverpb.KV", "/etcdserverpb.KV/range", "/KV/Range"] {
            assert_eq!(index_of(path), None, "{path}");
        }
    }
}
