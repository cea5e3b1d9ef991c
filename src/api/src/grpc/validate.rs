//! Stateless request validation.
//!
//! The checks and their order match etcd's exactly, so a request with two faults gets the same
//! error.

mod overlap;

use prost::{Message, length_delimiter_len};

use orrery_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use orrery_settings::Settings;
use orrery_tables::lease;
use orrery_types::Version;

/// Maximum transaction nesting. Each level is 2 messages deep, and the decoder's limit of 100 also
/// applies when the transaction is read from the log inside its command. An accepted transaction
/// that failed to decode there would stop every member. etcd's decoder goes deeper, so its only
/// limit is `max-txn-ops`.
const NESTED_MAX: usize = 32;

/// etcd limits the size of the log entry, not the request. The entry holds the request in a field
/// (1 tag byte, plus the length) and a header: tag and length (3), the id's tag (1), and the id.
/// The id takes 9 or 10 bytes depending on the member. Using 9 accepts every request that any etcd
/// accepts.
const ENTRY_OVERHEAD_BYTES: usize = 1 + 3 + 1 + 9;

/// A validation error, independent of the store's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    EmptyKey,
    /// An empty operation in a transaction. etcd reports it as "key not found".
    EmptyOperation,
    /// A value together with `ignore_value`.
    ValueProvided,
    /// A lease together with `ignore_lease`.
    LeaseProvided,
    TooManyOperations,
    /// Two operations that can both run change the same key.
    DuplicateKey,
    SortOption,
    StreamSorted,
    StreamFiltered,
    /// More than `max-request-bytes`.
    RequestTooLarge,
    /// Lease id 0, which no lease has.
    NoLease,
    LeaseTtlTooLarge,
    MemberUrls,
    /// The target of the downgrade is not a version.
    DowngradeVersion,
    /// An unknown action of the method.
    UnknownMethod,
}

pub fn range(request: &RangeRequest) -> Result<(), Invalid> {
    if request.key.is_empty() {
        return Err(Invalid::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Invalid::SortOption);
    }
    Ok(())
}

/// Streaming requires ascending key order and no revision filters.
pub fn range_stream(request: &RangeRequest) -> Result<(), Invalid> {
    range(request)?;
    // As in etcd, a target without an order is accepted.
    match (request.sort_order(), request.sort_target()) {
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {}
        (SortOrder::Ascend | SortOrder::Descend, _) => return Err(Invalid::StreamSorted),
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters.iter().any(|revision| *revision != 0) {
        return Err(Invalid::StreamFiltered);
    }
    Ok(())
}

pub fn put(request: &PutRequest, settings: &Settings) -> Result<(), Invalid> {
    put_fields(request)?;
    size(request, settings)
}

pub fn delete_range(request: &DeleteRangeRequest, settings: &Settings) -> Result<(), Invalid> {
    delete_range_fields(request)?;
    size(request, settings)
}

/// Does not check the [`size`], which is limited only for transactions that go through the log.
pub fn txn(request: &TxnRequest, settings: &Settings) -> Result<(), Invalid> {
    txn_fields(request, settings.max_txn_ops, NESTED_MAX)?;
    overlap::check(&request.success)?;
    overlap::check(&request.failure)
}

/// Accepts any revision; the store checks it.
pub fn compact(request: &CompactionRequest, settings: &Settings) -> Result<(), Invalid> {
    size(request, settings)
}

/// Accepts TTLs below the minimum, even negative ones. The proposer raises them.
pub fn lease_grant(request: &LeaseGrantRequest) -> Result<(), Invalid> {
    match u64::try_from(request.ttl) {
        Ok(secs) if secs > lease::TTL_MAX.as_secs() => Err(Invalid::LeaseTtlTooLarge),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub fn lease_revoke(request: &LeaseRevokeRequest) -> Result<(), Invalid> {
    if request.id == 0 { Err(Invalid::NoLease) } else { Ok(()) }
}

pub(crate) fn downgrade_target(version: &str) -> Result<Version, Invalid> {
    Version::parse(version).ok_or(Invalid::DowngradeVersion)
}

/// Returns the URLs as they are stored: trimmed and sorted.
pub fn member_urls(urls: &[String]) -> Result<Vec<String>, Invalid> {
    let mut urls: Vec<String> = urls.iter().map(|url| url.trim().to_owned()).collect();
    if urls.is_empty() || !urls.iter().all(|url| is_member_url(url)) {
        return Err(Invalid::MemberUrls);
    }
    urls.sort();
    Ok(urls)
}

/// `http` and `https` need host and port and take no path; `unix` and `unixs` name a socket file.
fn is_member_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    match scheme {
        "http" | "https" => {
            !rest.contains(['/', '?', '#', '@'])
                && rest.parse::<http::uri::Authority>().is_ok_and(|a| a.port_u16().is_some())
        }
        "unix" | "unixs" => !rest.is_empty(),
        _ => false,
    }
}

fn put_fields(request: &PutRequest) -> Result<(), Invalid> {
    if request.key.is_empty() {
        return Err(Invalid::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Invalid::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Invalid::LeaseProvided);
    }
    Ok(())
}

fn delete_range_fields(request: &DeleteRangeRequest) -> Result<(), Invalid> {
    if request.key.is_empty() { Err(Invalid::EmptyKey) } else { Ok(()) }
}

/// `max_ops` limits the operations at this level; a nested transaction gets the remainder. `depth`
/// is the remaining nesting allowed.
fn txn_fields(request: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), Invalid> {
    let TxnRequest { compare, success, failure } = request;
    let used = compare.len().max(success.len()).max(failure.len());
    let left = max_ops.checked_sub(used).ok_or(Invalid::TooManyOperations)?;
    if compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Invalid::EmptyKey);
    }
    let mut operations = success.iter().chain(failure);
    operations.try_for_each(|operation| operation_fields(operation, left, depth))
}

fn operation_fields(operation: &RequestOp, max_ops: usize, depth: usize) -> Result<(), Invalid> {
    match &operation.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put_fields(request),
        Some(Request::RequestDeleteRange(request)) => delete_range_fields(request),
        Some(Request::RequestTxn(request)) => {
            let depth = depth.checked_sub(1).ok_or(Invalid::TooManyOperations)?;
            txn_fields(request, max_ops, depth)
        }
        None => Err(Invalid::EmptyOperation),
    }
}

/// Enforces `max-request-bytes` on a proposal. Reads are limited only by the message size.
pub(crate) fn size(request: &impl Message, settings: &Settings) -> Result<(), Invalid> {
    let length = request.encoded_len();
    if ENTRY_OVERHEAD_BYTES + length_delimiter_len(length) + length > settings.max_request_bytes {
        return Err(Invalid::RequestTooLarge);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
