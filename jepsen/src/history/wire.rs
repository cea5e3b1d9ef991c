//! Serde adapter for protobuf messages: base64 for exact round trips, plus debug text for reading.

use std::fmt::Debug;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

#[derive(Serialize, Deserialize)]
struct EncodedMessage {
    #[serde(default)]
    text: String,
    wire: String,
}

fn write<M: Message + Debug>(message: &M) -> EncodedMessage {
    let wire = BASE64_STANDARD.encode(message.encode_to_vec());
    EncodedMessage { text: format!("{message:?}"), wire }
}

fn read<M: Message + Default, E: Error>(encoded: &EncodedMessage) -> Result<M, E> {
    let bytes = BASE64_STANDARD.decode(&encoded.wire).map_err(E::custom)?;
    M::decode(bytes.as_slice()).map_err(E::custom)
}

pub(super) fn serialize<M: Message + Debug, S: Serializer>(
    message: &M,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    write(message).serialize(serializer)
}

pub(super) fn deserialize<'de, M: Message + Default, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<M, D::Error> {
    read(&EncodedMessage::deserialize(deserializer)?)
}

/// Adapter for lists of timestamped messages.
pub(super) mod timed {
    use super::{
        Debug, Deserialize, Deserializer, EncodedMessage, Message, Serialize, Serializer, read,
        write,
    };
    use crate::history::Nanos;

    pub(crate) fn serialize<M: Message + Debug, S: Serializer>(
        messages: &[(Nanos, M)],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let encoded: Vec<_> = messages.iter().map(|(at, message)| (at, write(message))).collect();
        encoded.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, M: Message + Default, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<(Nanos, M)>, D::Error> {
        let encoded: Vec<(Nanos, EncodedMessage)> = Vec::deserialize(deserializer)?;
        encoded.iter().map(|(at, message)| Ok((*at, read(message)?))).collect()
    }
}
