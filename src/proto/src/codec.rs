//! gRPC codecs: tonic's with faster encoding of small messages, and ones for encoded messages.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{self, BufferSettings, DecodeBuf, EncodeBuf},
};
use tonic_prost::ProstDecoder;

/// Messages up to this size are encoded into a scratch buffer and then copied. tonic's buffer costs
/// a call per varint byte, about 24 for a response header alone. Above this size the extra copy
/// costs more.
const SCRATCH_BYTES_MAX: usize = 2 << 10;

/// Returns the settings of a call's buffers. With tonic's initial size of 8 KiB, they would be most
/// of its memory. They grow for larger messages, and up to 32 KiB of messages are sent together.
fn buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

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
        ProstDecoder::new(buffers())
    }
}

impl<T: Message> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(dst, &mut self.scratch);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// A message of any type that is to be sent.
pub(super) trait Encode: Send {
    /// Appends the message to `dst`. A small one passes through `scratch`.
    fn encode_to(&self, dst: &mut EncodeBuf<'_>, scratch: &mut Vec<u8>);
}

impl<T: Message> Encode for T {
    fn encode_to(&self, dst: &mut EncodeBuf<'_>, scratch: &mut Vec<u8>) {
        let len = self.encoded_len();
        if len > SCRATCH_BYTES_MAX {
            dst.reserve(len);
            self.encode_raw(dst);
        } else {
            scratch.clear();
            scratch.reserve_exact(len);
            self.encode_raw(scratch);
            dst.put_slice(scratch);
        }
    }
}

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy, Debug)]
pub struct RawCodec;

impl codec::Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl codec::Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        dst.put(message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl codec::Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(src.copy_to_bytes(src.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Encodes one message of any type, and leaves received messages encoded.
pub(super) struct UntypedCodec;

impl codec::Codec for UntypedCodec {
    type Encode = Box<dyn Encode>;
    type Decode = Bytes;
    type Encoder = UntypedCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> UntypedCodec {
        UntypedCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl codec::Encoder for UntypedCodec {
    type Item = Box<dyn Encode>;
    type Error = Status;

    fn encode(&mut self, message: Box<dyn Encode>, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(dst, &mut Vec::new());
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
