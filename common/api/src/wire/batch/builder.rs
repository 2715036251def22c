//! Encodes items one at a time, and divides them into batches of a limited size.
//!
//! Items go into the current batch. If the next item does not fit, the builder **seals** that batch: it freezes the
//! bytes and queues them. [`BatchBuilder::take`] returns the queued batches first, and then seals the current one.

use super::{Batch, ITEMS};
use crate::wire::Malformed;
use bytes::{Bytes, BytesMut};
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_MESSAGE_BYTES};
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint};
use std::collections::VecDeque;
use std::marker::PhantomData;

/// The longest key and length prefix of an item.
const PREFIX_BYTES_MAX: usize = 11;
/// Approximate size of a batch of responses, in bytes. Small batches let the receiver decode one batch while the next
/// is in transit.
const ANSWER_BYTES: usize = 48 * 1024;
/// Maximum size of a batch, in bytes. A larger item is sent alone.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Builds one or more batches, depending on the size of the items.
pub struct BatchBuilder<M> {
    batch_bytes_max: usize,
    /// The batch that is being filled.
    current: BytesMut,
    /// Completed batches, oldest first.
    sealed: VecDeque<Bytes>,
    sealed_bytes: usize,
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

impl<M> Default for BatchBuilder<M> {
    fn default() -> Self {
        Self {
            batch_bytes_max: BATCH_BYTES,
            current: BytesMut::new(),
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            meter: None,
            item: PhantomData,
        }
    }
}

impl<M> BatchBuilder<M> {
    /// Creates a builder for responses. `meter` accounts for their memory.
    #[must_use]
    pub fn for_responses(meter: Box<dyn BatchMeter>) -> Self {
        Self { batch_bytes_max: ANSWER_BYTES, meter: Some(meter), ..Self::default() }
    }
}

impl<M: Message> BatchBuilder<M> {
    /// Adds an item.
    pub fn push(&mut self, item: &M) {
        item.encode_raw(self.begin_item(item.encoded_len()));
    }

    /// Adds one item with the fields of both arguments. Protobuf merges messages that follow each other.
    pub fn push_merged(&mut self, item: &M, encoded: &[u8]) {
        let buffer = self.begin_item(item.encoded_len() + encoded.len());
        item.encode_raw(buffer);
        buffer.extend_from_slice(encoded);
    }

    /// Starts an item. The caller must append exactly `length` bytes to the returned buffer.
    fn begin_item(&mut self, length: usize) -> &mut BytesMut {
        if !self.current.is_empty() && self.current.len() + length > self.batch_bytes_max {
            let sealed = self.seal();
            self.sealed_bytes += sealed.len();
            self.sealed.push_back(sealed);
        }
        if let Some(meter) = &mut self.meter {
            meter.grow_to(self.current.len() + length);
        }

        self.current.reserve(length + PREFIX_BYTES_MAX);
        encode_key(ITEMS, WireType::LengthDelimited, &mut self.current);
        encode_varint(length as u64, &mut self.current);
        &mut self.current
    }

    /// Whether there are no batches and no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.current.is_empty() && self.sealed.is_empty()
    }

    /// Size of the batch that is currently being filled, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.current.len()
    }

    /// Takes the oldest batch. Call it until [`BatchBuilder::is_empty`] returns `true`.
    pub fn take(&mut self) -> Batch<M> {
        let Some(sealed) = self.sealed.pop_front() else {
            return Batch::of(self.seal());
        };
        self.sealed_bytes -= sealed.len();
        Batch::of(sealed)
    }

    /// Size of all batches, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.sealed_bytes + self.current.len()
    }

    /// Removes the last item if it exceeds the size of a message, and returns the error for it. The receiver would end
    /// the stream, with all other requests on it. Such an item is always alone in its batch.
    pub fn remove_oversized(&mut self) -> Option<Malformed> {
        let bytes = self.current.len();
        if bytes <= MAX_MESSAGE_BYTES {
            return None;
        }

        drop(self.seal());
        Some(Malformed(format!("it has {bytes} bytes, the limit is {MAX_MESSAGE_BYTES}; send or read less at a time")))
    }

    /// Completes the batch that is being filled.
    fn seal(&mut self) -> Bytes {
        let encoded = if self.current.capacity() > 2 * LARGE_BYTES {
            // An idle stream must not keep a large buffer.
            std::mem::take(&mut self.current)
        } else {
            self.current.split()
        };

        match &mut self.meter {
            Some(meter) => meter.seal(encoded.freeze()),
            None => encoded.freeze(),
        }
    }
}

/// Collects all items into one batch, whatever its size.
impl<M: Message> FromIterator<M> for Batch<M> {
    fn from_iter<I: IntoIterator<Item = M>>(items: I) -> Self {
        let mut encoded = BytesMut::new();
        for item in items {
            encoding::message::encode(ITEMS, &item, &mut encoded);
        }
        Batch::of(encoded.freeze())
    }
}
