//! What clients ask for: reads, writes and leases, on their way to the log and to the store.

pub(crate) mod consistency;
pub(crate) mod freshness;
pub(crate) mod handing;
pub(crate) mod leases;
pub(crate) mod operation;
pub(crate) mod propose;
mod queue;
pub(crate) mod read;
pub(crate) mod replies;
pub(crate) mod rounds;
pub(crate) mod spans;
pub(crate) mod status;
