//! Converts between JSON and protobuf as Go's protojson does with etcd's options: original field
//! names, defaults omitted, unknown fields ignored.
//!
//! `prost-reflect` converts responses, and `from_json` requests. Syntax errors and stream splitting are hand-written, to
//! behave exactly as Go's `encoding/json` does.

use bytes::BytesMut;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde::{Deserialize, Serialize, Serializer, de::IgnoredAny};
use serde_json::error::Category;

use super::from_json;

/// Parses the first JSON value as a message of type `desc`, and returns its protobuf encoding.
///
/// The error is a message for the client. Field errors share only their prefix with protojson's,
/// whose wording deliberately varies between builds.
pub fn read(desc: &MessageDescriptor, json: &[u8]) -> Result<Vec<u8>, String> {
    // Syntax errors anywhere in the value take precedence over field errors.
    let mut value = serde_json::Deserializer::from_slice(json);
    IgnoredAny::deserialize(&mut value).map_err(|error| syntax_error(&error, json))?;
    from_json::encode(desc, json).map_err(|error| format!("proto: {error}"))
}

/// Formats a syntax error as Go's JSON scanner does.
fn syntax_error(error: &serde_json::Error, json: &[u8]) -> String {
    if error.classify() == Category::Eof {
        return "unexpected EOF".to_owned();
    }
    let text = error.to_string();
    let context = match text.split(" at line ").next().unwrap_or_default() {
        "expected `:`" => "after object key",
        "expected `,` or `}`" => "after object key:value pair",
        "expected `,` or `]`" => "after array element",
        "key must be a string" | "trailing comma" => "looking for beginning of object key string",
        "expected value" => "looking for beginning of value",
        other => return format!("invalid JSON: {other}"),
    };
    match character(error, json) {
        Some(character) => format!("invalid character {} {context}", quoted(character)),
        None => format!("invalid JSON: {text}"),
    }
}

fn quoted(character: char) -> String {
    match character {
        '\'' => r"'\''".to_owned(),
        '"' => "'\"'".to_owned(),
        other => format!("{other:?}"),
    }
}

/// Returns the character at the error's position.
fn character(error: &serde_json::Error, json: &[u8]) -> Option<char> {
    let line = json.split(|byte| *byte == b'\n').nth(error.line().checked_sub(1)?)?;
    let byte = line.get(error.column().checked_sub(1)?)?;
    Some(char::from(*byte))
}

/// A decoded message that serializes as JSON.
pub struct Json(DynamicMessage);

impl Json {
    /// Returns `None` if `message` does not match `desc`, which indicates a bug.
    pub fn decode(desc: &MessageDescriptor, message: bytes::Bytes) -> Option<Json> {
        DynamicMessage::decode(desc.clone(), message).ok().map(Json)
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .stringify_64_bit_integers(true)
            .skip_default_fields(true);
        self.0.serialize_with_options(serializer, &options)
    }
}

/// Splits a byte stream into consecutive JSON objects.
#[derive(Default)]
pub struct JsonSplitter {
    buffer: BytesMut,
    /// Bytes of the buffer that have been scanned.
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl JsonSplitter {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the number of buffered bytes.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next complete object, or the whole buffer if it cannot start an object.
    pub fn next_object(&mut self) -> Option<Vec<u8>> {
        while let Some(byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            match (self.in_string, byte) {
                (true, _) if self.escaped => self.escaped = false,
                (true, b'\\') => self.escaped = true,
                (_, b'"') => self.in_string = !self.in_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') if self.depth > 1 => self.depth -= 1,
                (false, b'}') if self.depth == 1 => {
                    self.depth = 0;
                    return Some(self.buffer.split_to(std::mem::take(&mut self.scanned)).to_vec());
                }
                (false, byte) if self.depth == 0 && !byte.is_ascii_whitespace() => {
                    self.scanned = 0;
                    return Some(std::mem::take(&mut self.buffer).to_vec());
                }
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DescriptorPool;

    use super::*;
    use orrery_proto::{CLIENT_API, etcdserverpb as pb};

    fn desc(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(CLIENT_API).unwrap();
        pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
    }

    #[track_caller]
    fn assert_parses<M: prost::Message + Default + PartialEq + std::fmt::Debug>(
        name: &str,
        json: &str,
        expected: M,
    ) {
        let bytes = read(&desc(name), json.as_bytes()).unwrap();
        assert_eq!(M::decode(&bytes[..]).unwrap(), expected, "{json}");
    }

    #[test]
    fn ignores_line_breaks_only_in_base64() {
        let read = |json: &str| read(&desc("AuthRoleGrantPermissionRequest"), json.as_bytes());
        let wrapped = read(r#"{"name":"a\n","perm":{"key":"Zm\r\n9v\n","rangeEnd":"YQ==\n"}}"#);
        let plain = read(r#"{"name":"a\n","perm":{"key":"Zm9v","rangeEnd":"YQ=="}}"#);
        assert_eq!(wrapped.unwrap(), plain.unwrap());
        assert!(read(r#"{"perm":{"key":"Zm 9v\n"}}"#).is_err());
    }

    #[test]
    fn parses_requests_like_protojson() {
        let foo = pb::RangeRequest { key: "foo".into(), limit: 2, ..Default::default() };
        for json in [
            r#"{"key":"Zm9v","limit":"2"}"#,
            r#"{"key":"Zm9v","limit":2}"#,
            r#"{"key":"Zm9v","limit":"2.0","sort_order":0.0}"#,
            r#"{"key":"Zm9v","limit":"20e-1"}"#,
            r#"{"limit":7,"range_end":"AA==","key":"Zm9v","rangeEnd":"","limit":2}"#,
            r#"{"limit":2.0,"key":"Zm9v","no_such_field":{"a":[1]}} and more"#,
            r#"{"key":"Zm9v","limit":2,"sort_order":"NO_SUCH_ORDER","range_end":null}"#,
        ] {
            assert_parses("RangeRequest", json, foo.clone());
        }
        let sorted = pb::RangeRequest { sort_order: 2, keys_only: true, ..Default::default() };
        let json = r#"{"sort_order":"DESCEND","keysOnly":true}"#;
        assert_parses("RangeRequest", json, sorted.clone());
        assert_parses("RangeRequest", r#"{"sortOrder":2,"keys_only":true}"#, sorted);
        let binary = pb::RangeRequest { key: vec![0xff, 0xef].into(), ..Default::default() };
        for json in [r#"{"key":"/+8="}"#, r#"{"key":"_-8="}"#, r#"{"key":"_-8"}"#] {
            assert_parses("RangeRequest", json, binary.clone());
        }
        let grant = pb::LeaseGrantRequest { ttl: -1, id: 7 };
        assert_parses("LeaseGrantRequest", r#"{"TTL":"-1","ID":7}"#, grant);
    }

    #[test]
    fn keeps_defaults_that_select_a_variant() {
        use pb::{compare::TargetUnion, request_op::Request};
        let compare =
            pb::Compare { target_union: Some(TargetUnion::Version(0)), ..Default::default() };
        let put = pb::RequestOp { request: Some(Request::RequestPut(Default::default())) };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![put], failure: vec![] };
        let json = r#"{"compare":[{"lease":null,"version":0}],"success":[{"request_put":{}}]}"#;
        assert_parses("TxnRequest", json, txn);
        let create = pb::WatchCreateRequest { filters: vec![0, 1], ..Default::default() };
        assert_parses("WatchCreateRequest", r#"{"filters":["NOPUT","OTHER",1]}"#, create);
    }

    #[test]
    fn reports_errors_like_go() {
        for (json, text) in [
            ("{", "unexpected EOF"),
            ("x", "invalid character 'x' looking for beginning of value"),
            (
                "{\"key\":\"AA\",}",
                "invalid character '}' looking for beginning of object key string",
            ),
            ("{\"key\" \"AA\"}", "invalid character '\"' after object key"),
            ("{\"key\":\"AA\" \"x\"}", "invalid character '\"' after object key:value pair"),
            ("{key:\"AA\"}", "invalid character 'k' looking for beginning of object key string"),
            ("[1 2]", "invalid character '2' after array element"),
        ] {
            assert_eq!(read(&desc("RangeRequest"), json.as_bytes()).unwrap_err(), text, "{json}");
        }
        for json in [
            "null",
            "[]",
            r#"{"key":"@@"}"#,
            r#"{"key":7}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":"9223372036854775808"}"#,
            r#"{"serializable":"true"}"#,
            r#"{"sort_order":2147483648}"#,
        ] {
            let error = read(&desc("RangeRequest"), json.as_bytes()).unwrap_err();
            assert!(error.starts_with("proto: "), "{json}: {error}");
        }
        let both = r#"{"success":[{"request_range":{},"request_put":{}}]}"#;
        assert!(read(&desc("TxnRequest"), both.as_bytes()).is_err());
    }

    #[test]
    fn serializes_responses_like_etcd() {
        let header =
            pb::ResponseHeader { cluster_id: u64::MAX, revision: -1, ..Default::default() };
        let downgrade_info = Some(pb::DowngradeInfo::default());
        let status = pb::StatusResponse {
            header: Some(header),
            db_size: 1 << 53,
            is_learner: true,
            errors: vec!["a<b".to_owned()],
            downgrade_info,
            ..Default::default()
        };
        let json = Json::decode(&desc("StatusResponse"), status.encode_to_vec().into()).unwrap();
        let expected = concat!(
            r#"{"header":{"cluster_id":"18446744073709551615","revision":"-1"},"#,
            r#""dbSize":"9007199254740992","errors":["a<b"],"isLearner":true,"downgradeInfo":{}}"#,
        );
        assert_eq!(serde_json::to_string(&json).unwrap(), expected);
        let alarms = vec![
            pb::AlarmMember { member_id: 1, alarm: 2 },
            pb::AlarmMember { member_id: 2, alarm: 77 },
        ];
        let alarms = pb::AlarmResponse { header: None, alarms };
        let json = Json::decode(&desc("AlarmResponse"), alarms.encode_to_vec().into()).unwrap();
        let expected =
            r#"{"alarms":[{"memberID":"1","alarm":"CORRUPT"},{"memberID":"2","alarm":77}]}"#;
        assert_eq!(serde_json::to_string(&json).unwrap(), expected);
    }

    #[test]
    fn splits_objects_at_any_chunk_size() {
        let stream = br#" {"a":{"b":["}\"]",{}]}}{}
            {"c":1} x{}"#;
        let expected = [r#"{"a":{"b":["}\"]",{}]}}"#, "{}", r#"{"c":1}"#, "x{}"];
        for size in 1..=stream.len() {
            let mut objects = JsonSplitter::default();
            let mut output = Vec::new();
            for chunk in stream.chunks(size) {
                objects.push(chunk);
                while let Some(object) = objects.next_object() {
                    output.push(String::from_utf8(object).unwrap().trim().to_owned());
                }
            }
            // Nothing after an invalid object is scanned.
            assert_eq!(&output[..3], &expected[..3], "chunks of {size}");
            assert!(output[3].starts_with('x'), "chunks of {size}");
        }
    }

    #[test]
    fn incomplete_object_stays_buffered() {
        let mut objects = JsonSplitter::default();
        objects.push(b"{}{\"a\":[}");
        assert_eq!(objects.next_object().unwrap(), b"{}");
        assert_eq!(objects.next_object(), None);
        assert_eq!(objects.buffered(), 7);
    }
}
