//! The codec of all gRPC calls.
//!
//! Unlike that of tonic, it has a small buffer for watches, and accepts the untyped messages of `unary.rs`.

use super::v1::WatchResponse;
use bytes::Buf;
use prost::Message;
use std::any::TypeId;
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// First size of the buffer of a watch. tonic's default of 8 KiB is more than the rest of an idle watch needs.
const WATCH_BUFFER_BYTES: usize = 128;

/// Encodes messages of type `T`, and decodes those of type `U`.
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

/// A message that a call sends.
pub(crate) trait Encode: Send + 'static {
    fn encode_into(self, buffer: &mut EncodeBuf<'_>);
}

/// A message that a call receives.
pub(crate) trait Decode: Sized + Send + 'static {
    /// Consumes the whole buffer.
    fn decode_from(buffer: impl Buf) -> Result<Self, Status>;
}

impl<M: Message + 'static> Encode for M {
    fn encode_into(self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("tonic's buffer grows");
    }
}

impl<M: Message + Default + 'static> Decode for M {
    fn decode_from(buffer: impl Buf) -> Result<Self, Status> {
        // gRPC prescribes this code for a message that cannot be decoded.
        M::decode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Encode, U: Decode> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Codec<T, ()>;
    type Decoder = Codec<(), U>;

    fn encoder(&mut self) -> Self::Encoder {
        Codec::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        Codec::default()
    }
}

impl<T: Encode> Encoder for Codec<T, ()> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_for::<T>()
    }
}

impl<U: Decode> Decoder for Codec<(), U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        U::decode_from(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_for::<U>()
    }
}

fn buffer_for<M: 'static>() -> BufferSettings {
    if TypeId::of::<M>() == TypeId::of::<WatchResponse>() {
        return BufferSettings::new(WATCH_BUFFER_BYTES, WATCH_BUFFER_BYTES);
    }
    BufferSettings::default()
}
