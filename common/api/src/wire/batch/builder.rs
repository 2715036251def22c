//! Encodes items one at a time, and divides them into batches of a limited size.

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

impl<M> Default for BatchBuilder<M> {
    fn default() -> Self {
        Self {
            batch_bytes_max: BATCH_BYTES,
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
        Self { batch_bytes_max: ANSWER_BYTES, meter: Some(meter), ..Self::default() }
    }
}

impl<M: Message> BatchBuilder<M> {
    /// Adds an item.
    pub fn push(&mut self, item: &M) {
        item.encode_raw(self.begin_item(item.encoded_len()));
    }

    /// Starts an item. The caller must append exactly `length` bytes to the returned buffer.
    pub(super) fn begin_item(&mut self, length: usize) -> &mut BytesMut {
        if !self.encoded.is_empty() && self.encoded.len() + length > self.batch_bytes_max {
            let full = self.seal();
            self.full_bytes += full.len();
            self.full.push_back(full);
        }
        if let Some(meter) = &mut self.meter {
            meter.grow_to(self.encoded.len() + length);
        }

        self.encoded.reserve(length + PREFIX_BYTES_MAX);
        encode_key(ITEMS, WireType::LengthDelimited, &mut self.encoded);
        encode_varint(length as u64, &mut self.encoded);
        &mut self.encoded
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
        let Some(full) = self.full.pop_front() else {
            return Batch::of(self.seal());
        };
        self.full_bytes -= full.len();
        Batch::of(full)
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
        if bytes <= MAX_MESSAGE_BYTES {
            return None;
        }

        drop(self.seal());
        Some(Malformed(format!("it has {bytes} bytes, the limit is {MAX_MESSAGE_BYTES}; send or read less at a time")))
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
