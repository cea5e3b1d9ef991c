//! Serves `orrery encryption rotate`.

use std::time::Duration;

use futures::future::join_all;

use super::Admin;
use crate::{
    admin_rpc::{AdminContext, AdminRpcError},
    encryption::{Encryption, EncryptionDeps},
};
use orrery_proto::{
    care::admin_peer_request::Query,
    encryption::{KeyRotation, RotateKeysRequest, RotateKeysResponse},
};
use orrery_requests::{Error, Quota};
use orrery_types::MemberId;

/// Time for a member to create a key, which takes two calls to a KMS.
const ROTATE_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns the encryption tasks, if the member has data keys.
pub(super) fn for_member(ctx: &AdminContext, quota: &Quota) -> Option<Encryption> {
    let keys = ctx.options.keys.clone()?;
    let storage = ctx.storage.clone();
    Some(Encryption::new(EncryptionDeps {
        keys,
        data_dir: ctx.options.data_dir.clone(),
        storage,
        log: ctx.raft.log(),
        quota: quota.clone(),
    }))
}

impl Admin {
    /// Asks every member to create a data key, and returns the result of each.
    pub async fn rotate_keys(&self) -> RotateKeysResponse {
        let members = self.ctx.members();
        let rotate = async |id: MemberId| {
            let query = Query::RotateKey(RotateKeysRequest {});
            let reply = if self.ctx.is_connected(id) {
                self.ctx.call(id, query, ROTATE_TIMEOUT).await
            } else {
                Err(AdminRpcError::NoResponse)
            };
            let (key, error) = match reply {
                Ok(reply) => (reply.data_key, String::new()),
                Err(error) => (String::new(), error.to_string()),
            };
            KeyRotation { id: id.0, name: members.name(id), key, error }
        };
        RotateKeysResponse { members: join_all(members.ids().map(rotate)).await }
    }

    /// Creates a data key on this member, and returns its ID.
    pub(super) async fn rotate_key(&self) -> Result<String, Error> {
        let disabled = || Error::Refused(orrery_key_store::Error::Disabled.to_string());
        Ok(self.encryption.as_ref().ok_or_else(disabled)?.rotate().await?.to_string())
    }
}
