//! Requests to the Kubernetes API, with the pod's service account and in its namespace.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::{Certificate, Client, Method, Response, StatusCode, Url, header::RETRY_AFTER};
use serde_json::{Value, json};

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(15);

/// Attempts of a request. The server may be busy, and a new pod's network and role may take a
/// moment to apply.
const ATTEMPTS: u32 = 15;

/// The pause between attempts, and the limit for one that the server asks for.
const DELAY: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Objects in one response to a list request.
const PAGE_SIZE: &str = "250";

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
/// Requests are repeated, so a write may conflict with its own earlier attempt.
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
        self.send(Method::GET, path, &[], None).await
    }

    /// Returns what `select` extracts from the objects, which are read in pages.
    pub(super) async fn list<T>(
        &self,
        path: &str,
        select: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>> {
        let (mut selected, mut token) = (Vec::new(), String::new());
        loop {
            let mut query = vec![("limit", PAGE_SIZE)];
            query.extend((!token.is_empty()).then_some(("continue", &*token)));
            let page = self.send(Method::GET, path, &query, None).await?;
            let page = page.with_context(|| format!("cannot list {path}"))?;
            selected.extend(items(&page["items"]).iter().filter_map(&select));
            text(&page["metadata"]["continue"]).clone_into(&mut token);
            if token.is_empty() {
                return Ok(selected);
            }
        }
    }

    /// Creates an object, and returns `false` if it exists already.
    pub(super) async fn create(&self, path: &str, object: &Value) -> Result<bool> {
        Ok(self.send(Method::POST, path, &[], Some(object)).await?.is_some())
    }

    /// Applies a JSON merge patch, and returns whether the object exists.
    pub(super) async fn patch(&self, path: &str, patch: &Value) -> Result<bool> {
        Ok(self.send(Method::PATCH, path, &[], Some(patch)).await?.is_some())
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Option<Value>> {
        let group = if path.starts_with("statefulsets") { "apis/apps" } else { "api" };
        let url = format!("{}/{group}/v1/namespaces/{}/{path}", self.url, self.namespace);
        let url =
            if query.is_empty() { Url::parse(&url) } else { Url::parse_with_params(&url, query) };
        let url = url?;
        let mut attempt = 0;
        loop {
            attempt += 1;
            let mut request = self.client.request(method.clone(), url.clone());
            if let Some(body) = body {
                let kind = if method == Method::PATCH { "merge-patch+json" } else { "json" };
                request = request.header("content-type", format!("application/{kind}"));
                request = request.body(body.to_string());
            }
            let response = request.bearer_auth(&self.token).send().await;
            let delay = response.as_ref().map_or(Some(DELAY), retry_delay);
            let result = match response {
                Ok(response) => read(&method, response).await,
                Err(error) => Err(error).context("cannot reach the Kubernetes API"),
            };
            match delay {
                Some(delay) if result.is_err() && attempt < ATTEMPTS => {
                    tokio::time::sleep(delay).await
                }
                Some(_) | None => return result.with_context(|| format!("{method} {path}")),
            }
        }
    }
}

/// Returns the pause before a failed request is repeated, or `None` if it would fail again.
fn retry_delay(response: &Response) -> Option<Duration> {
    let status = response.status();
    let is_final = status.is_client_error() && !matches!(status.as_u16(), 401 | 403 | 408 | 429);
    let seconds = response.headers().get(RETRY_AFTER).and_then(|s| s.to_str().ok()?.parse().ok());
    (!is_final).then(|| seconds.map_or(DELAY, Duration::from_secs).min(DELAY_MAX))
}

/// Returns the object in a response, or `None` if the request had no effect.
async fn read(method: &Method, response: Response) -> Result<Option<Value>> {
    let status = response.status();
    // A proxy or the server's rate limiter answers in plain text.
    let object = serde_json::from_slice::<Value>(&response.bytes().await?).ok();
    let object = object.filter(Value::is_object).with_context(|| status.to_string())?;
    let no_effect =
        if method == Method::POST { StatusCode::CONFLICT } else { StatusCode::NOT_FOUND };
    if status == no_effect {
        return Ok(None);
    }
    ensure!(status.is_success(), "{}", text(&object["message"]));
    Ok(Some(object))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Read, Write},
        net::TcpListener,
        thread::{self, JoinHandle},
    };

    use super::*;
    use crate::chart::setup::write_secret;

    /// Starts a server that gives `responses` in turn, and then returns the request lines.
    fn start(responses: &'static [(u16, &str)]) -> (Api, JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let respond = move |(status, body): &(u16, &str)| {
            let (mut stream, mut head) =
                (BufReader::new(listener.accept().unwrap().0), String::new());
            while stream.read_line(&mut head).unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            stream.read_exact(&mut vec![0; length.map_or(0, |n| n.parse().unwrap())]).unwrap();
            let response = format!("HTTP/1.0 {status} X\r\nRetry-After: 0\r\n\r\n{body}");
            stream.get_mut().write_all(response.as_bytes()).unwrap();
            head.lines().next().unwrap().to_owned()
        };
        let client = Client::builder().tls_certs_only([]).no_proxy().build().unwrap();
        let api = Api { client, url, namespace: "n".into(), token: "t".into() };
        (api, thread::spawn(move || responses.iter().map(respond).collect()))
    }

    #[tokio::test]
    async fn lists_in_pages_and_waits_for_a_busy_server() {
        let (api, server) = start(&[
            (200, r#"{"items": [1, 2], "metadata": {"continue": "a+="}}"#),
            (429, "too many requests"),
            (200, r#"{"items": [3]}"#),
        ]);
        assert_eq!(api.list("pods", Value::as_u64).await.unwrap(), [1, 2, 3]);
        assert!(server.join().unwrap()[2].contains("/pods?limit=250&continue=a%2B%3D "));
    }

    #[tokio::test]
    async fn repeated_write_accepts_only_its_own_secret() {
        let secret = Secret::new(&[("key", b"a")]);
        let (api, _) = start(&[
            (504, "timeout"),
            (409, "{}"),
            (200, r#"{"data": {"key": "YQ=="}}"#),
            (409, "{}"),
            (200, r#"{"data": {"key": "Yg=="}}"#),
        ]);
        write_secret(&api, "s", None, &secret).await.unwrap();
        let error = write_secret(&api, "s", None, &secret).await.unwrap_err();
        assert_eq!(error.to_string(), "s was created by someone else");
    }
}
