//! Replaces the passwords in requests with their hashes, so that none enters the log.

use base64::{Engine, engine::general_purpose::STANDARD};

use super::Authenticator;
use crate::Error;
use orrery_proto::etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest};

impl Authenticator {
    /// Replaces the password in `request` with its hash.
    ///
    /// # Errors
    /// Fails if the password is too long.
    pub async fn hash_user_add(
        &self,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Error> {
        let password = std::mem::take(&mut request.password);
        if !request.options.as_ref().is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash(password).await?;
        }
        Ok(request)
    }

    /// Replaces the password in `request` with its hash. As in etcd, the request may carry a hash
    /// instead.
    ///
    /// # Errors
    /// Fails if the password is too long.
    pub async fn hash_password_change(
        &self,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordRequest, Error> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hash(password).await?;
        }
        Ok(request)
    }

    async fn hash(&self, password: String) -> Result<String, Error> {
        Ok(STANDARD.encode(self.0.passwords.hash(password).await?))
    }
}
