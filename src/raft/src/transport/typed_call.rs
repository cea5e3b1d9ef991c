//! Encodes the requests of `peer.proto` for the control lane, and decodes their replies.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::{PeerError, Peers};
use orrery_proto::peer::{Reply, Request, reply, request};
use orrery_types::MemberId;

impl Peers {
    /// Sends `request` to a member and returns its reply, which may be of any kind.
    ///
    /// # Errors
    /// Fails like [`Peers::call`], or with [`PeerError::WrongReply`] if the reply is undecodable.
    pub async fn call_typed(
        &self,
        to: MemberId,
        request: request::Request,
        timeout: Duration,
    ) -> Result<reply::Reply, PeerError> {
        decode(self.call(to, encode(request), timeout).await?)
    }
}

// The futures of `call_typed` are compiled in each crate that polls one, but these functions once.

fn encode(request: request::Request) -> Bytes {
    Request { request: Some(request) }.encode_to_vec().into()
}

fn decode(reply: Bytes) -> Result<reply::Reply, PeerError> {
    Reply::decode(reply).ok().and_then(|reply| reply.reply).ok_or(PeerError::WrongReply)
}
