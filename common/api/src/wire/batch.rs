//! Batch messages: messages with a single repeated field.
//!
//! The sender encodes each item as it arrives, and the receiver decodes each item as it processes it. This avoids a
//! growing vector of large structs. The wire format is the same as for `message { repeated Item items = 1; }`.

use super::types::micros;
use super::v1::pipeline_op::Op;
use super::{Malformed, internal, v1};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_MESSAGE_BYTES};
use fulcrum_types::{GroupRequest, Operation, codec};
use prost::encoding::{
    self, DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use prost::{DecodeError, Message};
use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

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

const ITEMS: u32 = 1;
/// Approximate size of a batch of responses, in bytes. Small batches let the receiver decode one batch while the next
/// is in transit.
const ANSWER_BYTES: usize = 48 * 1024;
/// Maximum size of a batch, in bytes. A larger item is sent alone.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A batch of encoded items.
pub struct Batch<M> {
    encoded: Bytes,
    item: PhantomData<fn() -> M>,
}

/// Builds one or more batches, depending on the size of the items.
pub struct BatchBuilder<M> {
    most: usize,
    encoded: BytesMut,
    /// Completed batches, oldest first.
    full: VecDeque<Bytes>,
    full_bytes: usize,
    meter: Option<Box<dyn BatchMeter>>,
    item: PhantomData<fn(M)>,
}

/// Accounts for the memory of a builder's batches. A server charges them to the client that will receive them.
pub trait BatchMeter: Send + Sync {
    /// Reports the size that the current batch is about to reach.
    fn grow_to(&mut self, bytes: usize);

    /// Completes the current batch. The returned bytes stay charged until they are dropped.
    fn seal(&mut self, batch: Bytes) -> Bytes;
}

/// Length of a length-delimited field, including its key and length prefix.
fn framed(tag: u32, length: usize) -> usize {
    encoding::key_len(tag) + encoding::encoded_len_varint(length as u64) + length
}

impl<M> Default for BatchBuilder<M> {
    fn default() -> Self {
        Self {
            most: BATCH_BYTES,
            encoded: BytesMut::new(),
            full: VecDeque::new(),
            full_bytes: 0,
            meter: None,
            item: PhantomData,
        }
    }
}

impl<M> BatchBuilder<M> {
    /// Creates a builder for responses. `meter` accounts for their memory.
    #[must_use]
    pub fn for_responses(meter: Box<dyn BatchMeter>) -> Self {
        Self { most: ANSWER_BYTES, meter: Some(meter), ..Self::default() }
    }
}

impl<M: Message> BatchBuilder<M> {
    /// Adds an item.
    pub fn push(&mut self, item: &M) {
        self.begin(item.encoded_len());
        item.encode_raw(&mut self.encoded);
    }

    /// Reserves space for an item of this length and writes its key and length prefix.
    fn begin(&mut self, length: usize) {
        if !self.encoded.is_empty() && self.encoded.len() + length > self.most {
            let full = self.seal();
            self.full_bytes += full.len();
            self.full.push_back(full);
        }
        if let Some(meter) = &mut self.meter {
            meter.grow_to(self.encoded.len() + length);
        }
        self.encoded.reserve(length + 11);
        encode_key(ITEMS, WireType::LengthDelimited, &mut self.encoded);
        encode_varint(length as u64, &mut self.encoded);
    }

    /// Writes the key and length prefix of a field.
    fn begin_field(&mut self, tag: u32, length: usize) {
        encode_key(tag, WireType::LengthDelimited, &mut self.encoded);
        encode_varint(length as u64, &mut self.encoded);
    }

    /// Whether there are no batches and no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty() && self.full.is_empty()
    }

    /// Size of the batch that is currently being filled, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Takes the oldest batch. Call it until [`BatchBuilder::is_empty`] returns `true`.
    pub fn take(&mut self) -> Batch<M> {
        let full = self.full.pop_front();
        self.full_bytes -= full.as_ref().map_or(0, Bytes::len);
        Batch::of(full.unwrap_or_else(|| self.seal()))
    }

    /// Size of all batches, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.full_bytes + self.encoded.len()
    }

    /// Removes the last item if it exceeds the size of a message, and returns the error for it. The receiver would end
    /// the stream, with all other requests on it. Such an item is always alone in its batch.
    pub fn remove_oversized(&mut self) -> Option<Malformed> {
        let bytes = self.encoded.len();
        (bytes > MAX_MESSAGE_BYTES).then(|| {
            drop(self.seal());
            Malformed(format!("it has {bytes} bytes, the limit is {MAX_MESSAGE_BYTES}; send or read less at a time"))
        })
    }

    /// Completes the batch that is being filled.
    fn seal(&mut self) -> Bytes {
        let encoded = if self.encoded.capacity() > 2 * LARGE_BYTES {
            // An idle stream must not keep a large buffer.
            std::mem::take(&mut self.encoded)
        } else {
            self.encoded.split()
        };
        match &mut self.meter {
            Some(meter) => meter.seal(encoded.freeze()),
            None => encoded.freeze(),
        }
    }
}

/// Type of an encoded pipeline response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassthroughKind {
    /// A [`v1::GetResponse`].
    Get,
    /// A [`v1::WriteResponse`].
    Write,
}

impl BatchBuilder<v1::PipelineAnswer> {
    /// Adds a response that is already encoded.
    pub fn push_encoded(&mut self, id: u64, kind: PassthroughKind, message: &Bytes) {
        let tag = match kind {
            PassthroughKind::Get => 2,
            PassthroughKind::Write => 3,
        };
        let length = encoding::uint64::encoded_len(1, &id) + encoding::bytes::encoded_len(tag, message);
        self.begin(length);
        encoding::uint64::encode(1, &id, &mut self.encoded);
        encoding::bytes::encode(tag, message, &mut self.encoded);
    }
}

impl BatchBuilder<internal::Request> {
    /// Adds `envelope`, and encodes `request` as its field `encoded`, directly into the batch.
    pub(super) fn push_in_envelope(&mut self, envelope: &internal::Request, request: &GroupRequest<&Operation>) {
        const ENCODED: u32 = 2;
        let versioned = (codec::FORMAT, request);
        let length = codec::size(&versioned);
        self.begin(envelope.encoded_len() + framed(ENCODED, length));
        envelope.encode_raw(&mut self.encoded);
        self.begin_field(ENCODED, length);
        codec::put(&mut self.encoded, &versioned);
    }
}

/// Metadata that a router needs about a response that it forwards without decoding.
#[derive(Clone, Copy, Debug, Default)]
pub struct About {
    /// The staleness bound that the receipt proves.
    pub staleness: Option<Duration>,
}

impl BatchBuilder<internal::Response> {
    /// Adds a response that the receiver passes on undecoded. `message` is encoded directly into the batch, without a
    /// buffer of its own.
    pub fn push_passthrough(&mut self, id: u64, message: &impl Message, about: &About) {
        const PASSTHROUGH: u32 = 3;
        const MESSAGE: u32 = 1;
        let about = internal::Passthrough { message: Bytes::new(), staleness_us: about.staleness.map(micros) };
        let inner = message.encoded_len();
        let passthrough = framed(MESSAGE, inner) + about.encoded_len();
        self.begin(encoding::uint64::encoded_len(1, &id) + framed(PASSTHROUGH, passthrough));
        encoding::uint64::encode(1, &id, &mut self.encoded);
        self.begin_field(PASSTHROUGH, passthrough);
        self.begin_field(MESSAGE, inner);
        message.encode_raw(&mut self.encoded);
        about.encode_raw(&mut self.encoded);
    }

    /// Adds the responses to a coalesced request, one message per operation. All messages share one receipt, which is
    /// encoded only once. `values` holds either read values, encoded as [`v1::GetResponse`]s, or write outcomes,
    /// encoded as [`v1::WriteResponse`]s. Both response types have the same field numbers.
    pub fn push_passthrough_many<M: Message>(
        &mut self,
        id: u64,
        values: &[Option<M>],
        receipt: v1::Receipt,
        about: &About,
        errors: Bytes,
    ) {
        const VALUE: u32 = 1;
        let length = |value: &Option<M>| value.as_ref().map_or(0, |value| framed(VALUE, value.encoded_len()));
        let encode = |value: &Option<M>, buffer: &mut BytesMut| {
            if let Some(value) = value {
                encoding::message::encode(VALUE, value, buffer);
            }
        };
        self.push_many(id, values, (length, encode), receipt, about, errors);
    }

    /// Like [`Self::push_passthrough_many`], for the reads of a `leaderless` group. `responses` have no receipts.
    pub fn push_passthrough_objects(
        &mut self,
        id: u64,
        responses: &[v1::GetResponse],
        receipt: v1::Receipt,
        about: &About,
    ) {
        let encode = |response: &v1::GetResponse, buffer: &mut BytesMut| response.encode_raw(buffer);
        self.push_many(id, responses, (Message::encoded_len, encode), receipt, about, Bytes::new());
    }

    /// `length` and `encode` cover all fields of one message except the receipt.
    fn push_many<T>(
        &mut self,
        id: u64,
        values: &[T],
        (length, encode): (impl Fn(&T) -> usize, impl Fn(&T, &mut BytesMut)),
        receipt: v1::Receipt,
        about: &About,
        errors: Bytes,
    ) {
        const PASSTHROUGH_MANY: u32 = 4;
        const MESSAGES: u32 = 1;
        let about =
            internal::PassthroughMany { messages: Vec::new(), staleness_us: about.staleness.map(micros), errors };
        let receipt = v1::WriteResponse { outcome: None, receipt: Some(receipt) };
        let receipt = receipt.encode_to_vec();
        let length_of = |value: &T| length(value) + receipt.len();
        let messages: usize = values.iter().map(|value| framed(MESSAGES, length_of(value))).sum();
        let many = messages + about.encoded_len();
        self.begin(encoding::uint64::encoded_len(1, &id) + framed(PASSTHROUGH_MANY, many));
        encoding::uint64::encode(1, &id, &mut self.encoded);
        self.begin_field(PASSTHROUGH_MANY, many);
        for value in values {
            self.begin_field(MESSAGES, length_of(value));
            encode(value, &mut self.encoded);
            self.encoded.put_slice(&receipt);
        }
        about.encode_raw(&mut self.encoded);
    }
}

impl<M: Message> FromIterator<M> for Batch<M> {
    fn from_iter<I: IntoIterator<Item = M>>(items: I) -> Self {
        let mut builder = BatchBuilder::default();
        items.into_iter().for_each(|item| builder.push(&item));
        let full: Vec<Bytes> = std::mem::take(&mut builder.full).into();
        let encoded = [full.concat().as_slice(), &builder.encoded].concat().into();
        Batch { encoded, item: PhantomData }
    }
}

impl<M> Batch<M> {
    /// Wraps encoded items without checking them.
    #[must_use]
    pub fn of(encoded: Bytes) -> Self {
        let item = PhantomData;
        Self { encoded, item }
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

/// A [`v1::PipelineAnswer`] with its message still encoded. The caller that waits for the response decodes it.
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
        Op::BatchGet(batch) => batch.encoded_len(),
        Op::BatchWrite(batch) => batch.encoded_len(),
        Op::Scan(scan) => scan.encoded_len(),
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
