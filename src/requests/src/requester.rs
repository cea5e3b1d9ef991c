//! Who asked for a command.
//!
//! Requests about keys, leases and users pass their [`Client`] to the proposer. An administrative
//! request may cause several commands through many layers, so its origin is kept with its task.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;

use orrery_audit::record;
use orrery_proto::audit::Origin;
use orrery_types::MemberId;

/// A longer name is cut, so that a client cannot enlarge every log entry.
const NAME_BYTES_MAX: usize = 512;

tokio::task_local! {
    static REQUESTER: Option<Origin>;
}

/// What a connection tells about its client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// The name in its certificate, even where that does not authenticate it.
    pub certificate: Option<Arc<str>>,
    pub address: Option<SocketAddr>,
}

impl Client {
    /// Returns the origin of a request that `member` has received from this client.
    pub(crate) fn origin(&self, user: &str, member: MemberId) -> Origin {
        Origin {
            user: cut(user).to_owned(),
            certificate: self.certificate().to_owned(),
            address: self.address.map(|address| address.to_string()).unwrap_or_default(),
            member: member.0,
        }
    }

    /// Like [`Client::origin`], but encoded and without a user.
    pub(super) fn encode_origin(&self, member: MemberId) -> Bytes {
        record::encode_origin(self.certificate(), self.address, member)
    }

    fn certificate(&self) -> &str {
        self.certificate.as_deref().map_or("", cut)
    }
}

/// Runs `work`, and attributes the internal commands that it proposes to `origin`.
pub fn on_behalf_of<F: Future>(origin: Option<Origin>, work: F) -> impl Future<Output = F::Output> {
    REQUESTER.scope(origin, work)
}

/// Returns the origin of the administrative request that this task serves, if any.
pub(super) fn current() -> Option<Origin> {
    REQUESTER.try_with(Clone::clone).ok().flatten()
}

fn cut(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
