//! A gRPC codec equivalent to tonic's, with faster encoding of small messages.

use std::marker::PhantomData;

use bytes::BufMut;
use prost::Message;
use tonic::{
    Status,
    codec::{self, EncodeBuf},
};
use tonic_prost::ProstDecoder;

/// Messages up to this size are encoded into a scratch buffer and then copied. tonic's buffer costs
/// a call per varint byte, about 24 for a response header alone. Above this size the extra copy
/// costs more.
const SCRATCH_BYTES_MAX: usize = 2 << 10;

/// Encodes messages of type `T` and decodes messages of type `U`.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

/// Encodes the messages of one call.
#[derive(Debug)]
pub struct Encoder<T> {
    scratch: Vec<u8>,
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
        Encoder { scratch: Vec::new(), message: PhantomData }
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::default()
    }
}

impl<T: Message> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let len = message.encoded_len();
        if len > SCRATCH_BYTES_MAX {
            dst.reserve(len);
            message.encode_raw(dst);
        } else {
            self.scratch.clear();
            self.scratch.reserve_exact(len);
            message.encode_raw(&mut self.scratch);
            dst.put_slice(&self.scratch);
        }
        Ok(())
    }
}
