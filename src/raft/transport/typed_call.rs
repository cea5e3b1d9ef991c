//! Encodes the requests of `peer.proto` for the control lane, and decodes their replies.

use std::time::Duration;

use prost::Message;

use super::{PeerError, Peers};
use base::{
    proto::peer::{Reply, Request, reply, request},
    types::MemberId,
};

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
        let request = Request { request: Some(request) };
        let bytes = self.call(to, request.encode_to_vec().into(), timeout).await?;
        let reply = Reply::decode(bytes).ok().and_then(|reply| reply.reply);
        reply.ok_or(PeerError::WrongReply)
    }
}
