//! The client of a Kubernetes KMS v2 plugin.

use std::{error::Error as _, iter, time::Duration};

use tokio::time::timeout;
use tonic::{Response, Status, transport::Channel};
use zeroize::Zeroizing;

use super::{
    Error,
    master::{Base64, MasterKey, Source, WrappedKey},
};
use orrery_concurrency::dependency::{Dependency, Kind};
use orrery_encryption::DataKey;
use orrery_net::dial::GrpcTarget;
use orrery_proto::kms::{
    DecryptRequest, EncryptRequest, StatusRequest,
    key_management_service_client::KeyManagementServiceClient,
};

/// Time for one call, including the connection. The plugin calls a remote service in turn.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The address of a plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Kms {
    pub(super) url: String,
}

impl Kms {
    /// Parses comma-separated URLs. A comma that no URL follows is part of a path.
    pub(super) fn parse_list(text: &str) -> Result<Vec<Kms>, String> {
        let mut urls: Vec<String> = Vec::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            match urls.last_mut() {
                Some(url) if !part.contains("://") => url.extend([",", part]),
                _ => urls.push(part.trim().to_owned()),
            }
        }
        urls.iter().map(|url| Kms::parse(url)).collect()
    }

    /// Accepts only Unix sockets, as Kubernetes does: the protocol has no authentication.
    fn parse(url: &str) -> Result<Kms, String> {
        match url.strip_prefix("unix:///") {
            Some(path) if !path.is_empty() => Ok(Kms { url: url.to_owned() }),
            _ => Err(format!("--encryption-kms {url}: expected unix:///PATH, the plugin's socket")),
        }
    }

    /// Returns the key that the plugin wraps with now.
    pub(super) async fn current(&self) -> Result<MasterKey, Error> {
        let status = self.call("", self.client()?.status(StatusRequest {})).await?;
        match (&*status.version, &*status.healthz) {
            ("v2" | "v2beta1", "ok") => Ok(MasterKey { source: Source::Kms, id: status.key_id }),
            (_, "ok") => {
                Err(self.error(format!("the plugin has version {:?}, not v2", status.version)))
            }
            (_, problem) => Err(self.error(format!("the plugin is not healthy: {problem:?}"))),
        }
    }

    pub(super) async fn wrap(&self, key: &DataKey) -> Result<WrappedKey, Error> {
        let request = EncryptRequest { plaintext: key.secret().to_vec(), uid: request_id() };
        let response =
            self.call("cannot wrap a data key: ", self.client()?.encrypt(request)).await?;
        Ok(WrappedKey {
            master: MasterKey { source: Source::Kms, id: response.key_id },
            ciphertext: Base64(response.ciphertext),
            annotations: response.annotations.into_iter().map(|(k, v)| (k, Base64(v))).collect(),
        })
    }

    pub(super) async fn unwrap(&self, wrapped: &WrappedKey) -> Result<Zeroizing<Vec<u8>>, Error> {
        let WrappedKey { master, ciphertext, annotations } = wrapped.clone();
        let context = format!("cannot unwrap a data key with master key {master}: ");
        let annotations = annotations.into_iter().map(|(name, value)| (name, value.0)).collect();
        let request = DecryptRequest {
            ciphertext: ciphertext.0,
            uid: request_id(),
            key_id: master.id,
            annotations,
        };
        Ok(Zeroizing::new(self.call(&context, self.client()?.decrypt(request)).await?.plaintext))
    }

    pub(super) fn error(&self, reason: String) -> Error {
        Error::Kms { url: self.url.clone(), reason }
    }

    /// Calls are rare, so each has its own connection, and a restarted plugin needs no handling.
    fn client(&self) -> Result<KeyManagementServiceClient<Channel>, Error> {
        // Kubernetes writes the abstract socket `NAME` as `/@NAME`.
        let url = self.url.replacen("unix:///@", "unix://\0", 1);
        let target = GrpcTarget::new(&url, None, TIMEOUT).map_err(|e| self.error(e.to_string()))?;
        Ok(KeyManagementServiceClient::new(target.connect_lazy()))
    }

    async fn call<T>(
        &self,
        context: &str,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let plugin = Dependency::new(Kind::MasterKey, format!("the KMS plugin {}", self.url));
        let _pending = plugin.begin();
        let reason = match timeout(TIMEOUT, request).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => match iter::successors(status.source(), |&e| e.source()).last() {
                Some(cause) => format!("the plugin is unreachable: {cause}"),
                None => format!("{:?}: {}", status.code(), status.message().escape_debug()),
            },
            Err(_) => format!("the plugin did not respond within {TIMEOUT:?}"),
        };
        Err(self.error(format!("{context}{reason}")))
    }
}

fn request_id() -> String {
    format!("orrery-{:016x}", rand::random::<u64>())
}
