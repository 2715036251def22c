//! The recent outcomes of a client, which are part of its record.
//!
//! A client library raises its mark above an outcome within milliseconds. A record for each outcome would cost an
//! insert, a walk and a delete. The outcomes stay encoded, so loading and staging the client only copies them.

use super::outcomes::RequestOutcomes;
use bytes::{Buf, Bytes, BytesMut};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{Slot, WriteFingerprint, WriteOutcome};
use serde::{Deserialize, Serialize};

/// Maximum number of recent outcomes of a client. All replicas must use the same number.
pub(crate) const RECENT_MAX: usize = 256;

const SEQUENCE_BYTES: usize = 8;
/// A fingerprint takes 8 bytes, and a slot at most 2.
const ITEM_BYTES: usize = 40;
/// Only the outcome of a huge counter with an expiry is larger.
pub(super) const OUTCOME_BYTES_MAX: usize = 22;

/// A sequence number, a fingerprint, a slot and an outcome, padded with zeros.
type Item = [u8; ITEM_BYTES];

fn sequence_of(item: &Item) -> u64 {
    u64::from_be_bytes(item.as_chunks::<SEQUENCE_BYTES>().0[0])
}

/// Outcomes of requests with one write, ordered by sequence number.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct RecentOutcomes(BytesMut);

impl RecentOutcomes {
    fn items(&self) -> &[Item] {
        self.0.as_chunks().0
    }

    /// Returns the position of a sequence number, or the position at which it belongs.
    fn search(&self, sequence: u64) -> Result<usize, usize> {
        let items = self.items();
        // Most requests arrive in order.
        if items.last().is_none_or(|last| sequence_of(last) < sequence) {
            return Err(items.len());
        }
        items.binary_search_by_key(&sequence, sequence_of)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    /// Number of outcomes that still fit.
    pub(super) fn room(&self) -> usize {
        RECENT_MAX.saturating_sub(self.items().len())
    }

    pub(super) fn sequences(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.items().iter().map(sequence_of)
    }

    pub(super) fn get(&self, sequence: u64) -> Result<Option<RequestOutcomes>, Malformed> {
        let Ok(position) = self.search(sequence) else {
            return Ok(None);
        };
        let mut padded = Bytes::copy_from_slice(&self.items()[position][SEQUENCE_BYTES..]);
        let (fingerprint, write) = codec::take(&mut padded)?;
        Ok(Some(RequestOutcomes { fingerprint, writes: vec![write] }))
    }

    /// Adds the outcome of a new request.
    pub(super) fn insert(&mut self, sequence: u64, fingerprint: WriteFingerprint, slot: Slot, outcome: &WriteOutcome) {
        let mut item = [0; ITEM_BYTES];
        item[..SEQUENCE_BYTES].copy_from_slice(&sequence.to_be_bytes());
        codec::put(&mut &mut item[SEQUENCE_BYTES..], &(fingerprint, slot, outcome));

        // Append the item, and rotate it into its position.
        let (Ok(position) | Err(position)) = self.search(sequence);
        self.0.extend_from_slice(&item);
        self.0[position * ITEM_BYTES..].rotate_right(ITEM_BYTES);
    }

    pub(super) fn remove_below(&mut self, low_water: u64) {
        let (Ok(position) | Err(position)) = self.search(low_water);
        self.0.advance(position * ITEM_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{SLOTS, Version};

    #[test]
    fn the_largest_outcomes_fit_and_stay_in_order() {
        let slot = Slot(SLOTS - 1);
        let outcome = |sequence| WriteOutcome::Incremented { version: Version(u64::MAX - sequence), value: i64::MIN };
        let fingerprint = WriteFingerprint(u64::MAX);
        let mut recent = RecentOutcomes::default();
        for sequence in [5, 1, 9, 3, 7] {
            recent.insert(sequence, fingerprint, slot, &outcome(sequence));
        }

        recent.remove_below(3);

        for sequence in 0..11 {
            let expected = [3, 5, 7, 9]
                .contains(&sequence)
                .then(|| RequestOutcomes { fingerprint, writes: vec![(slot, outcome(sequence))] });
            assert_eq!(recent.get(sequence), Ok(expected));
        }
    }
}
