//! Codecs convert between the values of an application and stored bytes.

mod finite;
mod json;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::marker::PhantomData;

/// Why a codec rejects a value. The caller receives its message in [`Error::Codec`](crate::Error::Codec).
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// Encodes and decodes the values of a [`TypedKeyspace`](crate::TypedKeyspace). [`Text`] and [`Json`] are built in.
pub trait Codec: Clone + Send + Sync + 'static {
    /// What reads return.
    type Value: Borrow<Self::Input> + Send + 'static;
    /// What writes take a reference to: `Value`, or its borrowed form such as `str`.
    type Input: ?Sized;

    /// Converts a value to bytes.
    ///
    /// # Errors
    /// The value cannot be represented.
    fn encode(&self, value: &Self::Input) -> Result<Bytes, CodecError>;

    /// Converts stored bytes to a value.
    ///
    /// # Errors
    /// The bytes are not a value of this codec.
    fn decode(&self, bytes: &[u8]) -> Result<Self::Value, CodecError>;
}

/// Stores strings in UTF-8.
#[derive(Clone, Copy, Debug, Default)]
pub struct Text;

impl Codec for Text {
    type Value = String;
    type Input = str;

    fn encode(&self, value: &str) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(value.as_bytes()))
    }

    fn decode(&self, bytes: &[u8]) -> Result<String, CodecError> {
        Ok(str::from_utf8(bytes)?.to_owned())
    }
}

/// Stores a serde type as JSON. `Json<i64>` also reads and writes counters.
///
/// Encoding rejects NaN and infinities. Decoding rejects a number that `T` would round, such as an integer beyond 64
/// bits in a [`serde_json::Value`]. Both reject an object that has a name twice.
#[derive(Debug)]
pub struct Json<T>(PhantomData<fn() -> T>);

// A derived implementation would need `T: Default`, or `T: Clone`.
impl<T> Default for Json<T> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T> Clone for Json<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Codec for Json<T> {
    type Value = T;
    type Input = T;

    fn encode(&self, value: &T) -> Result<Bytes, CodecError> {
        Ok(json::encode(value)?.into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        json::decode(bytes)
    }
}
