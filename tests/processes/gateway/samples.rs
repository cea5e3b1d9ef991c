//! Reads, replays and records the golden file of gateway requests and etcd's responses.

use std::{fs, net::SocketAddr, path::PathBuf};

use serde_json::Value;

use super::http::{Request, Response, send};

/// JSON fields that legitimately differ between servers, at any depth.
const VOLATILE: &[&str] = &[
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "etcdserver",
    "hash",
    "blob",
    "token",
    "peerURLs",
    "clientURLs",
];

pub(crate) struct Samples {
    /// The file's lines, grouped into blocks.
    blocks: Vec<Vec<String>>,
}

impl Samples {
    pub(crate) fn read() -> Samples {
        let text = fs::read_to_string(path()).unwrap();
        let blocks = text.split("\n\n").map(|block| block.lines().map(str::to_owned).collect());
        Samples { blocks: blocks.collect() }
    }

    /// Sends every request. Returns one response per block, or `None` for a block without a
    /// request.
    pub(crate) async fn replay(&self, address: SocketAddr) -> Vec<Option<String>> {
        let mut session = Session { address, ids: Vec::new(), token: String::new() };
        let mut responses = Vec::new();
        for block in &self.blocks {
            let lines: Vec<&str> =
                block.iter().filter_map(|line| line.strip_prefix("> ")).collect();
            responses.push(match lines.split_first() {
                Some((first, headers)) => Some(session.send(first, headers).await),
                None => None,
            });
        }
        responses
    }

    /// Describes each response that differs from the file.
    pub(crate) fn diff(&self, responses: &[Option<String>]) -> Vec<String> {
        let mut diffs = Vec::new();
        for (block, resp) in self.blocks.iter().zip(responses) {
            let Some(resp) = resp else { continue };
            let (request, expected): (Vec<_>, Vec<_>) =
                block.iter().cloned().partition(|line| line.starts_with("> "));
            let [request, expected] = [request, expected].map(|lines| lines.join("\n"));
            if expected != *resp {
                diffs.push(format!("{request}\netcd:\n{expected}\nactual:\n{resp}\n"));
            }
        }
        diffs
    }

    pub(crate) fn record(&self, responses: &[Option<String>]) {
        let blocks = self.blocks.iter().zip(responses).map(|(block, resp)| match resp {
            Some(resp) => {
                let request = block.iter().filter(|line| line.starts_with("> ")).cloned();
                let lines: Vec<String> = request.chain([resp.clone()]).collect();
                lines.join("\n")
            }
            None => block.join("\n"),
        });
        let text = blocks.collect::<Vec<_>>().join("\n\n");
        fs::write(path(), format!("{}\n", text.trim_end())).unwrap();
    }
}

fn path() -> PathBuf {
    PathBuf::from("tests/golden/gateway.txt")
}

/// State for replaying the samples against one server.
struct Session {
    address: SocketAddr,
    /// Cluster and member IDs from the first response header, with their placeholders.
    ids: Vec<(String, &'static str)>,
    /// The token from the latest `authenticate`.
    token: String,
}

impl Session {
    async fn send(&mut self, first: &str, headers: &[&str]) -> String {
        let mut words = first.splitn(3, ' ');
        let (method, path) = (words.next().unwrap(), words.next().unwrap());
        let mut body = words.next().unwrap_or_default();
        let mut lines = usize::MAX;
        if let Some((count, rest)) =
            body.strip_prefix("lines=").map(|rest| rest.split_once(' ').unwrap_or((rest, "")))
        {
            (lines, body) = (count.parse().unwrap(), rest);
        }
        let headers = headers.iter().map(|header| {
            let (name, value) = header.split_once(": ").unwrap();
            (name.to_owned(), value.replace("$token", &self.token))
        });
        let request = Request { method, path, headers: headers.collect(), body, lines };
        let resp = send(self.address, &request).await;
        self.render(&resp, lines)
    }

    fn render(&mut self, resp: &Response, lines: usize) -> String {
        let mut out = resp.status.to_string();
        if let Some(content_type) = resp.header("content-type") {
            out += &format!(" {content_type}");
        }
        for name in ["allow", "location", "grpc-metadata-content-type", "www-authenticate"] {
            if let Some(value) = resp.header(name) {
                out += &format!("\n{name}: {value}");
            }
        }
        for line in resp.body.lines().take(lines) {
            let line = match serde_json::from_str::<Value>(line) {
                Ok(mut value) => {
                    self.mask(&mut value);
                    value.to_string()
                }
                Err(_) => line.trim_end().to_owned(),
            };
            if !line.is_empty() {
                out += &format!("\n{line}");
            }
        }
        out
    }

    /// Masks values that legitimately differ between servers.
    fn mask(&mut self, value: &mut Value) {
        if let Value::Object(fields) = value {
            for (id, placeholder) in [("cluster_id", "CLUSTER"), ("member_id", "MEMBER")] {
                if let (Some(Value::String(id)), true) = (fields.get(id), self.ids.len() < 2) {
                    self.ids.push((id.clone(), placeholder));
                }
            }
            if let Some(Value::String(token)) = fields.get("token") {
                self.token.clone_from(token);
            }
            // Snapshot sizes differ between servers.
            fields.remove("remaining_bytes");
            // The lease was just granted, but more time may pass on a busy machine.
            let seconds = |name: &str| fields.get(name)?.as_str()?.parse::<i64>().ok();
            if let (Some(left), Some(granted)) = (seconds("TTL"), seconds("grantedTTL"))
                && (1..=30).contains(&(granted - left))
            {
                fields.insert("TTL".to_owned(), Value::String((granted - 1).to_string()));
            }
            for (name, value) in fields {
                match value {
                    Value::String(text) if name == "message" => *text = normalize(text),
                    // Server versions contain dots; key versions do not.
                    Value::String(text) if name == "version" && text.contains('.') => {
                        *text = "VERSION".to_owned();
                    }
                    value if VOLATILE.contains(&name.as_str()) && !value.is_object() => {
                        *value = Value::String(name.to_uppercase());
                    }
                    value => self.mask(value),
                }
            }
        } else if let Value::Array(values) = value {
            values.iter_mut().for_each(|value| self.mask(value));
        } else if let Value::String(text) = value
            && let Some((_, placeholder)) = self.ids.iter().find(|(id, _)| id == text)
        {
            (*placeholder).clone_into(text);
        }
    }
}

/// Normalizes an error message. protojson deliberately varies its wording between etcd builds, so
/// only the prefix is kept. A stream's deadline runs on both ends of etcd's internal gRPC
/// connection, and the end that expires first determines the message.
fn normalize(message: &str) -> String {
    match message {
        "stream terminated by RST_STREAM with error code: CANCEL" => "context deadline exceeded",
        _ if message.starts_with("proto:") => "proto: ...",
        _ => message,
    }
    .to_owned()
}
