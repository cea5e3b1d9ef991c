//! A probed member, and the login that its requests need.

use std::sync::Arc;

use tokio::sync::Mutex;
use tonic::{Status, service::interceptor::InterceptedService, transport::Channel};

use orrery_cli::client::{TokenAuth, log_in};
use orrery_proto::EtcdError;

/// A connection that sends the current token.
pub(crate) type Authenticated = InterceptedService<Channel, TokenAuth>;

/// A connection to one member. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Member {
    channel: Channel,
    login: Option<Arc<(String, String)>>,
    /// The number of logins so far, and the latest token.
    token: Arc<Mutex<(u64, TokenAuth)>>,
}

impl Member {
    pub(crate) fn new(channel: Channel, login: Option<(&str, &str)>) -> Member {
        let login = login.map(|(name, password)| Arc::new((name.into(), password.into())));
        Member { channel, login, token: Arc::default() }
    }

    /// Makes a call. Like etcd's clients, logs in again and repeats it if the token has expired.
    ///
    /// # Errors
    /// Fails if the call or the login does.
    pub(crate) async fn call<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        call: impl Fn(Authenticated) -> F,
    ) -> Result<T, Status> {
        let (number, connection) = self.connection(0).await?;
        let result = match call(connection).await {
            Err(status) if self.login.is_some() && needs_login(&status) => {
                call(self.connection(number).await?.1).await
            }
            result => result,
        };
        result.map(tonic::Response::into_inner)
    }

    /// Returns a connection with a later token than number `expired`, and the token's number.
    async fn connection(&self, expired: u64) -> Result<(u64, Authenticated), Status> {
        let mut token = self.token.lock().await;
        if let Some((name, password)) = self.login.as_deref().filter(|_| token.0 == expired) {
            let issued = log_in(self.channel.clone(), Some((name, password))).await?;
            // The server rejects the call that follows a malformed token.
            *token = (expired + 1, TokenAuth::new(issued).unwrap_or_default());
        }
        Ok((token.0, InterceptedService::new(self.channel.clone(), token.1.clone())))
    }
}

fn needs_login(status: &Status) -> bool {
    EtcdError::of(status).is_some_and(EtcdError::needs_login)
}
