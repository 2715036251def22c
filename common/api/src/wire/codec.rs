//! The codec of all gRPC calls. It is that of tonic, with a smaller buffer for watches.

use super::v1::WatchResponse;
use prost::Message;
use std::any::TypeId;
use std::marker::PhantomData;
use tonic::codec::BufferSettings;
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// First size of the buffer of a watch. tonic's default of 8 KiB is more than the rest of an idle watch needs.
const WATCH_BUFFER_BYTES: usize = 128;

/// Encodes messages of type `T`, and decodes those of type `U`.
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

fn buffer_for<M: 'static>() -> BufferSettings {
    if TypeId::of::<M>() == TypeId::of::<WatchResponse>() {
        return BufferSettings::new(WATCH_BUFFER_BYTES, WATCH_BUFFER_BYTES);
    }
    BufferSettings::default()
}

impl<T: Message + 'static, U: Message + Default + 'static> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(buffer_for::<T>())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(buffer_for::<U>())
    }
}
