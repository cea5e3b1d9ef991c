//! Tests requests to S3 stores that lack or require optional features.

use std::{collections::BTreeMap, sync::Mutex};

use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::*;
use crate::CloudEnv;

const TOKEN: &str = "the-session-token";

/// Returns the status with which a bucket rejects a request, given its head in lower case.
type Policy = fn(&str) -> Option<u16>;

/// An S3 bucket without listings or bulk deletion. Its errors repeat the request's head.
struct Bucket {
    policy: Policy,
    objects: BTreeMap<String, Vec<u8>>,
    rejections: usize,
}

impl Bucket {
    fn respond(&mut self, head: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        let mut words = head.split(' ');
        let (method, path) = (words.next().unwrap(), words.next().unwrap().to_owned());
        match (method, (self.policy)(head)) {
            ("put", None) => (200, self.objects.insert(path, body).unwrap_or_default()),
            ("get", None) => (200, self.objects[&path].clone()),
            ("delete", None) => self.objects.remove(&path).map_or((404, vec![]), |_| (204, vec![])),
            (_, status) => {
                self.rejections += 1;
                (status.unwrap_or(400), format!("<Code>InvalidRequest</Code>{head}").into())
            }
        }
    }
}

async fn serve(listener: TcpListener, bucket: Arc<Mutex<Bucket>>) {
    loop {
        let (mut stream, mut head) =
            (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await.unwrap();
        let (status, body) = bucket.lock().unwrap().respond(&head, body);
        let head = format!(
            "HTTP/1.1 {status} X\r\nConnection: close\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.into_bytes(), body].concat()).await.unwrap();
    }
}

async fn start(policy: Policy) -> (BackupStore, Arc<Mutex<Bucket>>) {
    let (dir, listener) =
        (TempDir::new().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let key_file = dir.path().join("key");
    std::fs::write(&key_file, "0123456789abcdef".repeat(4)).unwrap();
    let env = CloudEnv::new([
        ("AWS_ENDPOINT", &*format!("http://{}", listener.local_addr().unwrap())),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "b"),
        ("AWS_SESSION_TOKEN", TOKEN),
    ]);
    let bucket = Arc::new(Mutex::new(Bucket { policy, objects: BTreeMap::new(), rejections: 0 }));
    tokio::spawn(serve(listener, bucket.clone()));
    let (url, key_file) = ("s3://bucket".to_owned(), Some(key_file));
    let config = StoreConfig { url, key_file, env, ..StoreConfig::default() };
    (BackupStore::open(&config).unwrap(), bucket)
}

fn needs_checksum(head: &str) -> Option<u16> {
    (head.starts_with("put") && !head.contains("x-amz-checksum-")).then_some(400)
}

fn lacks_conditions(head: &str) -> Option<u16> {
    head.contains("if-none-match").then_some(501)
}

#[tokio::test]
async fn finds_and_keeps_a_kind_of_write_that_the_bucket_accepts() {
    let policies: [Policy; 4] = [
        needs_checksum,
        lacks_conditions,
        |head| lacks_conditions(head).or(needs_checksum(head)),
        |head| head.contains("x-amz-checksum-").then_some(400),
    ];
    let (store, bucket) = start(|_| None).await;
    for (i, policy) in policies.into_iter().enumerate() {
        bucket.lock().unwrap().policy = policy;
        store.put(&format!("{i}/first"), ()).await.unwrap();
        bucket.lock().unwrap().rejections = 0;
        store.put(&format!("{i}/second"), ()).await.unwrap();
        assert_eq!(bucket.lock().unwrap().rejections, 0, "policy {i}");
    }
}

#[tokio::test]
async fn deletes_without_bulk_requests() {
    let (store, bucket) = start(|_| None).await;
    store.put("a", ()).await.unwrap();
    store.delete(vec!["absent".to_owned(), "a".to_owned()]).await.unwrap();
    assert!(bucket.lock().unwrap().objects.is_empty());
}

#[tokio::test]
async fn errors_omit_the_response() {
    let (store, _) = start(|head| Some(if head.contains(TOKEN) { 400 } else { 404 })).await;
    let expected = "s3://bucket: status code: 400 Bad Request (InvalidRequest)";
    for result in [
        store.put("a", ()).await,
        store.get::<()>("a").await,
        store.list("").await.map(drop),
        store.delete(vec!["a".to_owned()]).await,
    ] {
        assert_eq!(result, Err(Error::Unreachable(expected.to_owned())));
    }
}
