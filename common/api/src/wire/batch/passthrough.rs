//! Encodes nested messages directly into a batch, which saves a buffer and a copy for each of them.
//!
//! A shard-node encodes a response in the client's format, and the router passes it through without decoding it. The
//! field numbers follow `kv.proto` and `shard.proto`. The tests compare the results with those of the generated code.
//!
//! Protobuf puts the length of a nested message before its bytes. Each method therefore computes the lengths from the
//! inside out, and then writes from the outside in:
//!
//! ```text
//! node to router:    Response { id, Passthrough { message: <GetResponse>, staleness_us } }
//! router to client:  PipelineAnswer { id, get: <the same bytes> }
//! ```

use super::BatchBuilder;
use crate::wire::types::micros;
use crate::wire::{internal, v1};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_types::{GroupRequest, Operation, codec};
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint};
use std::time::Duration;

/// The field `id` of every item.
const ID: u32 = 1;
/// The field `encoded` of [`internal::Request`].
const REQUEST_ENCODED: u32 = 2;
// Variants of `v1::PipelineAnswer`.
const ANSWER_GET: u32 = 2;
const ANSWER_WRITE: u32 = 3;
// Variants of `internal::Response`.
const RESPONSE_PASSTHROUGH: u32 = 3;
const RESPONSE_PASSTHROUGH_MANY: u32 = 4;
/// The messages in both of these variants.
const MESSAGE: u32 = 1;
/// The value of a [`v1::GetResponse`], and the outcome of a [`v1::WriteResponse`].
const VALUE: u32 = 1;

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
        let field = match kind {
            PassthroughKind::Get => ANSWER_GET,
            PassthroughKind::Write => ANSWER_WRITE,
        };
        self.begin_response(id, field, message.len()).put_slice(message);
    }
}

impl BatchBuilder<internal::Request> {
    /// Adds `envelope`, and encodes `request` as its field `encoded`, directly into the batch.
    pub(crate) fn push_in_envelope(&mut self, envelope: &internal::Request, request: &GroupRequest<&Operation>) {
        let versioned = (codec::FORMAT, request);
        let length = codec::size(&versioned);

        let buffer = self.begin_item(envelope.encoded_len() + field_len(REQUEST_ENCODED, length));
        envelope.encode_raw(buffer);
        begin_field(REQUEST_ENCODED, length, buffer);
        codec::put(buffer, &versioned);
    }
}

/// Metadata that a router needs about a response that it forwards without decoding.
#[derive(Clone, Copy, Debug, Default)]
pub struct PassthroughMetadata {
    /// The staleness bound that the receipt proves.
    pub staleness: Option<Duration>,
}

impl BatchBuilder<internal::Response> {
    /// Adds a response that the receiver passes on undecoded. `message` is encoded directly into the batch, without a
    /// buffer of its own.
    pub fn push_passthrough(&mut self, id: u64, message: &impl Message, metadata: &PassthroughMetadata) {
        let other_fields =
            internal::Passthrough { message: Bytes::new(), staleness_us: metadata.staleness.map(micros) };
        let message_len = message.encoded_len();
        let length = field_len(MESSAGE, message_len) + other_fields.encoded_len();

        let buffer = self.begin_response(id, RESPONSE_PASSTHROUGH, length);
        begin_field(MESSAGE, message_len, buffer);
        message.encode_raw(buffer);
        other_fields.encode_raw(buffer);
    }

    /// Adds the responses to a coalesced request, one message per operation. All messages share one receipt, which is
    /// encoded only once. `values` holds either read values, encoded as [`v1::GetResponse`]s, or write outcomes,
    /// encoded as [`v1::WriteResponse`]s. Both response types have the same field numbers.
    pub fn push_passthrough_many<M: Message>(
        &mut self,
        id: u64,
        values: &[Option<M>],
        receipt: v1::Receipt,
        metadata: &PassthroughMetadata,
        errors: Bytes,
    ) {
        self.push_many(id, values, receipt, metadata, errors);
    }

    /// Like [`Self::push_passthrough_many`], for the reads of a `leaderless` group. `responses` have no receipts.
    pub fn push_passthrough_objects(
        &mut self,
        id: u64,
        responses: &[v1::GetResponse],
        receipt: v1::Receipt,
        metadata: &PassthroughMetadata,
    ) {
        self.push_many(id, responses, receipt, metadata, Bytes::new());
    }

    fn push_many(
        &mut self,
        id: u64,
        bodies: &[impl ResponseBody],
        receipt: v1::Receipt,
        metadata: &PassthroughMetadata,
        errors: Bytes,
    ) {
        let other_fields =
            internal::PassthroughMany { messages: Vec::new(), staleness_us: metadata.staleness.map(micros), errors };
        let receipt_field = v1::WriteResponse { outcome: None, receipt: Some(receipt) }.encode_to_vec();
        let messages_len: usize =
            bodies.iter().map(|body| field_len(MESSAGE, body.body_len() + receipt_field.len())).sum();

        let buffer = self.begin_response(id, RESPONSE_PASSTHROUGH_MANY, messages_len + other_fields.encoded_len());
        for body in bodies {
            begin_field(MESSAGE, body.body_len() + receipt_field.len(), buffer);
            body.encode_body(buffer);
            buffer.put_slice(&receipt_field);
        }
        other_fields.encode_raw(buffer);
    }
}

impl<M: Message> BatchBuilder<M> {
    /// Starts an item that consists of an id and one more field. The caller must append the field's `length` bytes.
    fn begin_response(&mut self, id: u64, field: u32, length: usize) -> &mut BytesMut {
        let buffer = self.begin_item(encoding::uint64::encoded_len(ID, &id) + field_len(field, length));
        encoding::uint64::encode(ID, &id, buffer);
        begin_field(field, length, buffer);
        buffer
    }
}

/// All fields of a response except its receipt.
trait ResponseBody {
    fn body_len(&self) -> usize;
    fn encode_body(&self, buffer: &mut BytesMut);
}

/// A value or an outcome, which may be absent.
impl<M: Message> ResponseBody for Option<M> {
    fn body_len(&self) -> usize {
        self.as_ref().map_or(0, |value| field_len(VALUE, value.encoded_len()))
    }

    fn encode_body(&self, buffer: &mut BytesMut) {
        if let Some(value) = self {
            encoding::message::encode(VALUE, value, buffer);
        }
    }
}

impl ResponseBody for v1::GetResponse {
    fn body_len(&self) -> usize {
        self.encoded_len()
    }

    fn encode_body(&self, buffer: &mut BytesMut) {
        self.encode_raw(buffer);
    }
}

/// Length of a length-delimited field, including its key and length prefix.
fn field_len(field: u32, length: usize) -> usize {
    encoding::key_len(field) + encoding::encoded_len_varint(length as u64) + length
}

/// Writes the key and length prefix of a field.
fn begin_field(field: u32, length: usize, buffer: &mut BytesMut) {
    encode_key(field, WireType::LengthDelimited, buffer);
    encode_varint(length as u64, buffer);
}
