//! Fuzzes request body parsing in the JSON gateway.
//!
//! The input is a method, a chunk size and a body. Accepted bodies must round-trip, and a stream
//! must yield the same requests however it is chunked.

mod server {
    use orrery_web::gateway::json;
    use prost_reflect::MessageDescriptor;

    pub(super) fn read(kind: &MessageDescriptor, body: &[u8]) -> Option<Vec<u8>> {
        json::read(kind, body).ok()
    }

    pub(super) fn write(kind: &MessageDescriptor, message: Vec<u8>) -> Option<Vec<u8>> {
        serde_json::to_vec(&json::Json::decode(kind, message.into())?).ok()
    }

    /// Parses a stream up to the first malformed request, where the gateway stops reading.
    pub(super) fn stream(kind: &MessageDescriptor, body: &[u8], size: usize) -> Vec<Vec<u8>> {
        let (mut objects, mut requests) = (json::JsonSplitter::default(), Vec::new());
        for chunk in body.chunks(size) {
            objects.push(chunk);
            while let Some(object) = objects.next_object() {
                let Some(request) = read(kind, &object) else { return requests };
                requests.push(request);
            }
        }
        requests
    }
}

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor};

use self::server::{read, stream, write};
use crate::memory;
use orrery_proto::CLIENT_API;

/// Request type of each method.
static REQUEST_TYPES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(CLIENT_API).expect("generated descriptor is valid");
    let inputs = |service: prost_reflect::ServiceDescriptor| {
        service.methods().map(|method| method.input()).collect::<Vec<_>>()
    };
    pool.services().flat_map(inputs).collect()
});

/// Large because writing the 2-byte message `{}` allocates a field map.
const MEMORY_PER_BYTE: usize = 1024;

pub fn run(input: &[u8]) {
    let [method, size, body @ ..] = input else { return };
    let kind = &REQUEST_TYPES[usize::from(*method) % REQUEST_TYPES.len()];
    memory::bounded(MEMORY_PER_BYTE * body.len() + (64 << 10), || {
        if let Some(message) = read(kind, body) {
            let written = write(kind, message).expect("parsed message must serialize");
            let reparsed = read(kind, &written).and_then(|message| write(kind, message));
            assert_eq!(reparsed, Some(written));
        }
        assert_eq!(stream(kind, body, usize::from(*size) + 1), stream(kind, body, usize::MAX));
    });
}

/// Returns a body naming every field for each method, and populated requests for some.
pub fn seeds() -> Vec<Vec<u8>> {
    let range = r#"{"key":"YQ==","rangeEnd":"_-8","limit":"2","sort_order":"DESCEND"}"#;
    let txn = format!(
        r#"{{"compare":[{{"target":1,"version":2.0}}],"success":[{{"request_range":{range}}},
        {{"request_txn":{{"failure":[{{"request_put":{{"lease":-1,"prev_kv":true}}}}]}}}}]}}"#
    );
    let watch =
        r#"{"create_request":{"filters":["NOPUT",1]}} {"x":["}\"",{}]}{"cancel_request":{}}"#;
    let mut inputs = Vec::new();
    for (method, kind) in (0..).zip(REQUEST_TYPES.iter()) {
        let fields: Vec<_> =
            kind.fields().map(|field| format!("{:?}:null", field.name())).collect();
        let full = match kind.name() {
            "RangeRequest" => range,
            "TxnRequest" => &txn,
            "WatchRequest" => watch,
            _ => r#"{"name":"\u00e9\n","ID":"1e3"}"#,
        };
        for body in [&format!("{{{}}}", fields.join(",")), full] {
            inputs.push([&[method, 3], body.as_bytes()].concat());
        }
    }
    inputs
}
