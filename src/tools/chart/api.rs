//! Requests to the Kubernetes API, with the pod's service account and in its namespace.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(15);

/// Attempts of a read, a second apart. A new pod's network and role may take a moment to apply.
const ATTEMPTS: u32 = 15;

/// The existing Secrets among those that the job may read, by name.
pub(super) type Secrets = BTreeMap<String, Secret>;

/// A Secret as the API represents it.
#[derive(Clone)]
pub(super) struct Secret(pub(super) Value);

impl Secret {
    /// Returns a Secret without metadata.
    pub(super) fn new(entries: &[(&str, &[u8])]) -> Secret {
        let data = entries.iter().map(|(key, value)| (*key, BASE64_STANDARD.encode(value)));
        let data = Value::from_iter(data);
        let kind = if data.get("tls.crt").is_some() { "kubernetes.io/tls" } else { "Opaque" };
        Secret(json!({ "type": kind, "data": data }))
    }

    /// Returns an entry, which is empty if it is missing.
    pub(super) fn get(&self, key: &str) -> Vec<u8> {
        BASE64_STANDARD.decode(text(&self.0["data"][key])).unwrap_or_default()
    }
}

/// Returns a string field, which is empty if it is missing.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns a list field, which is empty if it is missing.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A client. Paths have the form `RESOURCE` or `RESOURCE/NAME`. Errors have the server's message.
pub(super) struct Api {
    client: Client,
    url: String,
    namespace: String,
    token: String,
}

impl Api {
    /// # Errors
    /// Fails outside a pod with an API token.
    pub(super) fn in_cluster(host: &str, port: u16) -> Result<Api> {
        let read = |name| {
            let path = format!("{ACCOUNT_DIR}/{name}");
            fs::read_to_string(&path).context(path)
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let url = format!("https://{host}:{port}");
        let roots = Certificate::from_pem_bundle(read("ca.crt")?.as_bytes())?;
        let client = Client::builder().tls_certs_only(roots).no_proxy().timeout(TIMEOUT).build()?;
        Ok(Api { client, url, namespace: read("namespace")?, token: read("token")? })
    }

    /// Returns `None` only if the server says that the object does not exist.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>> {
        for _ in 1..ATTEMPTS {
            if let Ok(object) = self.send(Method::GET, path, None).await {
                return Ok(object);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        self.send(Method::GET, path, None).await
    }

    /// Creates an object, and returns `false` if it exists already.
    pub(super) async fn create(&self, path: &str, object: &Value) -> Result<bool> {
        Ok(self.send(Method::POST, path, Some(object)).await?.is_some())
    }

    /// Applies a JSON merge patch, and returns whether the object exists.
    pub(super) async fn patch(&self, path: &str, patch: &Value) -> Result<bool> {
        Ok(self.send(Method::PATCH, path, Some(patch)).await?.is_some())
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>> {
        let group = if path.starts_with("statefulsets") { "apis/apps" } else { "api" };
        let url = format!("{}/{group}/v1/namespaces/{}/{path}", self.url, self.namespace);
        let mut request = self.client.request(method.clone(), url).bearer_auth(&self.token);
        if let Some(body) = body {
            let kind = if method == Method::PATCH { "merge-patch+json" } else { "json" };
            request = request.header("content-type", format!("application/{kind}"));
            request = request.body(body.to_string());
        }
        let response = request.send().await.context("cannot reach the Kubernetes API")?;
        let status = response.status();
        let object: Value = serde_json::from_slice(&response.bytes().await?)
            .with_context(|| format!("{method} {path}: {status}"))?;
        let no_effect =
            if method == Method::POST { StatusCode::CONFLICT } else { StatusCode::NOT_FOUND };
        if status == no_effect {
            return Ok(None);
        }
        ensure!(status.is_success(), "{method} {path}: {}", text(&object["message"]));
        Ok(Some(object))
    }
}
