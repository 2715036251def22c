//! Encodes nested messages directly into a batch, which saves a buffer and a copy for each of them.
//!
//! The field numbers follow `kv.proto` and `shard.proto`. The tests decode the results with the generated code.

use super::BatchBuilder;
use crate::wire::kv::KeyValues;
use crate::wire::{internal, v1};
use bytes::{BufMut, BytesMut};
use fulcrum_types::{GroupRequest, Operation, Receipt, codec};
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint};

/// The field `id` of every item.
const ID: u32 = 1;
/// The field `encoded` of [`internal::Request`].
const REQUEST_ENCODED: u32 = 2;
/// The field `deadline_ms` of [`v1::PipelineOp`].
const DEADLINE: u32 = 5;
// Variants of `v1::PipelineAnswer`.
const ANSWER_GET: u32 = 2;
const ANSWER_WRITE: u32 = 3;

/// The receipt of a coalesced request, encoded once for all its responses. A receipt takes longer to encode than the
/// rest of a response. Gets and writes have it in the same field.
pub struct SharedReceipt(Vec<u8>);

impl From<Receipt> for SharedReceipt {
    fn from(receipt: Receipt) -> Self {
        Self(v1::WriteResponse { outcome: None, receipt: Some(receipt.into()) }.encode_to_vec())
    }
}

impl BatchBuilder<v1::PipelineAnswer> {
    /// Adds the response to a get.
    pub fn push_get(&mut self, id: u64, found: KeyValues, receipt: &SharedReceipt) {
        self.push_with_receipt(id, ANSWER_GET, &found.into_response(None), receipt);
    }

    /// Adds the response to a put, delete or increment.
    pub fn push_write(&mut self, id: u64, outcome: v1::WriteOutcome, receipt: &SharedReceipt) {
        self.push_with_receipt(id, ANSWER_WRITE, &v1::WriteResponse { outcome: Some(outcome), receipt: None }, receipt);
    }

    fn push_with_receipt(&mut self, id: u64, field: u32, response: &impl Message, receipt: &SharedReceipt) {
        let length = response.encoded_len() + receipt.0.len();
        let buffer = self.begin_item(encoding::uint64::encoded_len(ID, &id) + field_len(field, length));
        encoding::uint64::encode(ID, &id, buffer);
        begin_field(field, length, buffer);
        response.encode_raw(buffer);
        buffer.put_slice(&receipt.0);
    }
}

impl BatchBuilder<v1::PipelineOp> {
    /// Adds an attempt of an operation that is already encoded, without its id and deadline.
    pub fn push_attempt(&mut self, id: u64, operation: &[u8], deadline_ms: u32) {
        let added = encoding::uint64::encoded_len(ID, &id) + encoding::uint32::encoded_len(DEADLINE, &deadline_ms);
        let buffer = self.begin_item(operation.len() + added);
        encoding::uint64::encode(ID, &id, buffer);
        buffer.put_slice(operation);
        encoding::uint32::encode(DEADLINE, &deadline_ms, buffer);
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

/// Length of a length-delimited field, including its key and length prefix.
fn field_len(field: u32, length: usize) -> usize {
    encoding::key_len(field) + encoding::encoded_len_varint(length as u64) + length
}

/// Writes the key and length prefix of a field.
fn begin_field(field: u32, length: usize, buffer: &mut BytesMut) {
    encode_key(field, WireType::LengthDelimited, buffer);
    encode_varint(length as u64, buffer);
}
