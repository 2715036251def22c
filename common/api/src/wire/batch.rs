//! Batch messages: messages with a single repeated field.
//!
//! The sender encodes each item as it arrives, and the receiver decodes each item as it processes it. This avoids a
//! growing vector of large structs. The wire format is the same as for `message { repeated Item items = 1; }`.
//!
//! The items use the generated code. Hand-written code that shared their receipts saved at most 0.8 µs per request,
//! which is 4 % of the CPU time of a pipelined get and 1 % of that of a put.

mod builder;

pub use builder::{BatchBuilder, BatchMeter};

use super::v1::pipeline_op::Op;
use super::{Malformed, internal, v1};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use prost::{DecodeError, Message};
use std::fmt;
use std::marker::PhantomData;

/// `fulcrum.v1.PipelineRequest`.
pub type PipelineRequest = Batch<v1::PipelineOp>;
/// `fulcrum.v1.PipelineResponse`.
pub type PipelineResponse = Batch<v1::PipelineAnswer>;
/// `fulcrum.v1.TransactionPipelineRequest`.
pub type TransactionPipelineRequest = Batch<v1::TransactionCall>;
/// `fulcrum.v1.TransactionPipelineResponse`.
pub type TransactionPipelineResponse = Batch<v1::TransactionAnswer>;
/// `fulcrum.internal.v1.RequestBatch`.
pub type RequestBatch = Batch<internal::Request>;
/// `fulcrum.internal.v1.ResponseBatch`.
pub type ResponseBatch = Batch<internal::Response>;

/// The number of the repeated field.
pub(super) const ITEMS: u32 = 1;

/// A batch of encoded items.
pub struct Batch<M> {
    encoded: Bytes,
    item: PhantomData<fn() -> M>,
}

impl<M> Batch<M> {
    /// Wraps encoded items without checking them.
    #[must_use]
    pub fn of(encoded: Bytes) -> Self {
        Self { encoded, item: PhantomData }
    }
}

/// The id of an item. All items have it in field 1.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct ItemId {
    /// The number that matches a response to its request.
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

/// Decodes only the id of an item.
pub fn item_id(item: &[u8]) -> Result<ItemId, Malformed> {
    ItemId::decode(item).map_err(|error| Malformed(error.to_string()))
}

impl<M: Message + Default> Batch<M> {
    /// Iterates over the items and decodes each one on demand. Stops after an item that is malformed.
    #[must_use]
    pub fn items(self) -> Items<M> {
        Items { rest: self.encoded, item: PhantomData }
    }

    /// Number of items. Reads only the length prefix of each item.
    #[must_use]
    pub fn count(&self) -> usize {
        let mut rest: &[u8] = &self.encoded;
        let mut count = 0;
        while let Ok(Some(length)) = next_item(&mut rest) {
            rest.advance(length);
            count += 1;
        }
        count
    }
}

/// A [`v1::PipelineAnswer`] with its message still encoded.
#[derive(Clone, PartialEq, Message)]
pub struct EncodedAnswer {
    /// Id of the operation.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// A [`v1::GetResponse`].
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub get: Option<Bytes>,
    /// A [`v1::WriteResponse`].
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub write: Option<Bytes>,
    /// Error, if the operation failed.
    #[prost(message, optional, boxed, tag = "4")]
    pub error: Option<Box<v1::Error>>,
}

impl PipelineResponse {
    /// The responses, with their messages still encoded.
    #[must_use]
    pub fn encoded_answers(self) -> Items<EncodedAnswer> {
        Items { rest: self.encoded, item: PhantomData }
    }
}

/// Size of an operation's keys and values in bytes, for memory budgets.
#[must_use]
pub fn payload_bytes(op: &Op) -> usize {
    match op {
        Op::Get(get) => get.key.len(),
        Op::Put(put) => put.key.len() + put.value.len() + put.context.len(),
        Op::Delete(delete) => delete.key.len() + delete.context.len(),
        Op::Increment(increment) => increment.key.len(),
        Op::Append(append) => append.prefix.len() + append.value.len(),
        Op::BatchGet(batch) => batch.encoded_len(),
        Op::BatchWrite(batch) => batch.encoded_len(),
        Op::Scan(scan) => scan.encoded_len(),
        Op::WriteLock(write) => write.encoded_len(),
    }
}

/// Iterator over the items of a batch. Decodes each item on demand.
pub struct Items<M> {
    rest: Bytes,
    item: PhantomData<fn() -> M>,
}

impl<M> Items<M> {
    /// Returns the next item without decoding it.
    pub fn next_encoded(&mut self) -> Option<Result<Bytes, Malformed>> {
        match next_item(&mut self.rest) {
            Ok(length) => Some(Ok(self.rest.split_to(length?))),
            Err(error) => {
                self.rest.clear();
                Some(Err(Malformed(error.to_string())))
            }
        }
    }
}

impl<M: Message + Default> Iterator for Items<M> {
    type Item = Result<M, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        let decode = |item| M::decode(item).map_err(|error| Malformed(error.to_string()));
        let decoded = self.next_encoded()?.and_then(decode);
        if decoded.is_err() {
            self.rest.clear();
        }
        Some(decoded)
    }
}

/// Returns the length of the next item and advances `rest` to its first byte. Skips unknown fields.
fn next_item(rest: &mut impl Buf) -> Result<Option<usize>, DecodeError> {
    while rest.has_remaining() {
        let (tag, wire_type) = decode_key(rest)?;
        if tag != ITEMS || wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, rest, DecodeContext::default())?;
            continue;
        }

        let length = decode_varint(rest)?;
        return match usize::try_from(length) {
            Ok(length) if length <= rest.remaining() => Ok(Some(length)),
            _ => Err(too_short()),
        };
    }
    Ok(None)
}

/// Returns the error that prost reports for truncated input.
fn too_short() -> DecodeError {
    match decode_varint(&mut Bytes::new()) {
        Err(error) => error,
        Ok(_) => unreachable!("decoding a varint from an empty buffer must fail"),
    }
}

impl<M> Default for Batch<M> {
    fn default() -> Self {
        Self { encoded: Bytes::new(), item: PhantomData }
    }
}

impl<M> Clone for Batch<M> {
    fn clone(&self) -> Self {
        Self { encoded: self.encoded.clone(), item: PhantomData }
    }
}

impl<M> fmt::Debug for Batch<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} bytes)", self.encoded.len())
    }
}

impl<M> PartialEq for Batch<M> {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

/// Lets tonic send and receive a batch like a generated message.
impl<M> Message for Batch<M> {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.encoded);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag != ITEMS || wire_type != WireType::LengthDelimited {
            return skip_field(wire_type, tag, buffer, context);
        }

        let length = usize::try_from(decode_varint(buffer)?).map_err(|_| too_short())?;
        if length > buffer.remaining() {
            return Err(too_short());
        }

        // Append the item to the encoded ones.
        let mut encoded = BytesMut::from(&self.encoded[..]);
        encode_key(ITEMS, WireType::LengthDelimited, &mut encoded);
        encode_varint(length as u64, &mut encoded);
        encoded.put(buffer.take(length));
        self.encoded = encoded.freeze();
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    fn clear(&mut self) {
        self.encoded.clear();
    }

    /// Stores the bytes without checking them. [`Items`] checks them during iteration.
    fn merge(&mut self, mut buffer: impl Buf) -> Result<(), DecodeError> {
        let more = buffer.copy_to_bytes(buffer.remaining());
        self.encoded = if self.encoded.is_empty() { more } else { [&self.encoded[..], &more[..]].concat().into() };
        Ok(())
    }
}

#[cfg(test)]
mod tests;
