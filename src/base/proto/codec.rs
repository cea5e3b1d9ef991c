//! How the services encode their messages: as tonic does, but short ones in one piece.

use std::marker::PhantomData;

use bytes::BufMut;
use prost::Message;
use tonic::{
    Status,
    codec::{self, EncodeBuf},
};
use tonic_prost::ProstDecoder;

/// Bytes up to which a message is put together before it is handed over. tonic's buffer costs a
/// call for each byte of a number, and a header alone has two dozen; beyond this, the second copy
/// costs more.
const SHORT_BYTES_MAX: usize = 2 << 10;

/// Sends messages of type `T` and receives those of type `U`.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

/// Encodes the messages of one call.
#[derive(Debug)]
pub struct Encoder<T> {
    short: Vec<u8>,
    message: PhantomData<T>,
}

impl<T, U> Default for Codec<T, U> {
    fn default() -> Codec<T, U> {
        Codec(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder { short: Vec::new(), message: PhantomData }
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::default()
    }
}

impl<T: Message> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = message.encoded_len();
        if bytes > SHORT_BYTES_MAX {
            into.reserve(bytes);
            message.encode_raw(into);
        } else {
            self.short.clear();
            self.short.reserve_exact(bytes);
            message.encode_raw(&mut self.short);
            into.put_slice(&self.short);
        }
        Ok(())
    }
}
