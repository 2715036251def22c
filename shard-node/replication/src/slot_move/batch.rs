//! A batch: the slots that change their owner together.
//!
//! The driver copies the changes of a batch in passes, while the source still serves it. Once few changes remain, the
//! driver seals the slots and makes a last pass. Clients wait only from the seal on.
//!
//! To *seal* slots means that the source stops serving them. Besides changed keys, a pass carries the source's new
//! transaction markers and *retry outcomes*, the stored results by which a group recognises a repeated write.

use bytes::Bytes;
use fulcrum_types::{Index, Mono, MovePage, Pull, Seal, SlotSet, Version};

/// The driver seals a batch after a pass that fits in one page and has fewer keys than this.
const FEW_KEYS: u32 = 1_000;
/// The driver seals a batch after this many passes, even if clients write faster than it catches up.
const PASSES_MAX: u32 = 8;
/// The size of a page doubles after this many pages of a batch, so that a pass overtakes the new retry outcomes.
const PAGES_PER_DOUBLING: u32 = 2;
/// After this many pages of one pass, its pages grow beyond `Settings::burst_bytes`, up to the source's own limit. Even
/// a sealed pass must overtake the retry outcomes that clients add in other slots.
const LONG_PASS_PAGES: u32 = 64;

/// The stages of a batch, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The driver copies changed keys while the source serves the slots.
    CatchingUp,
    /// The driver asks the source to seal the slots. Locks can delay the seal.
    Sealing { since: Mono },
    /// The driver copies the last changes.
    Sealed(Seal),
    /// The driver waits until every replica of a leaderless destination has the last changes.
    Closing(Seal),
    /// The destination has everything. The metadata store may already have recorded the decision, so the driver must
    /// not unseal the slots by itself.
    Deciding(Seal),
}

/// The progress of one batch.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) slots: SlotSet,
    pub(crate) stage: Stage,
    /// The destination has all changes of these slots up to this version.
    keys_after: Version,
    pub(crate) pass: Pass,
    /// Number of complete passes.
    passes: u32,
    /// Number of imported pages, in all passes.
    pages: u32,
    /// The cost of the last complete pass: about the bytes that the source has read for it. See [`MovePage::cost`].
    last_cost: u64,
    /// Whether the source had removed all expired values when it sealed the slots.
    pub(crate) is_swept: bool,
    /// When the driver last asked the cluster map to seal the slots. `None` if it must ask again.
    pub(crate) sealed_in_map_at: Option<Mono>,
    /// Whether the driver has checked for this batch that the metadata store responds.
    pub(crate) has_checked_store: bool,
}

/// One read of all changes, in one or more pages.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    /// Where the next page begins. Empty before the first page.
    pub(crate) resume: Bytes,
    /// `None` before the first page.
    start: Option<PassStart>,
    /// The sum of the costs of its pages.
    cost: u64,
    pages: u32,
}

/// The source's state at the first page of a pass. The pass is only certain to contain the changes up to that page.
#[derive(Clone, Copy, Debug)]
struct PassStart {
    /// The pass contains all changes of keys up to this version.
    settled: Version,
    index: Index,
}

/// A complete pass.
pub(crate) struct PassEnd {
    /// The pass contains everything that the source had applied up to this index.
    pub(crate) through: Index,
    /// Whether the driver should stop catching up and seal the slots.
    pub(crate) should_seal: bool,
}

impl Batch {
    pub(crate) fn new(slots: SlotSet) -> Self {
        Self {
            slots,
            stage: Stage::CatchingUp,
            keys_after: Version::default(),
            pass: Pass::default(),
            passes: 0,
            pages: 0,
            last_cost: u64::MAX,
            is_swept: false,
            sealed_in_map_at: None,
            has_checked_store: false,
        }
    }

    /// Whether the current pass has imported a page and needs more.
    pub(crate) fn is_within_pass(&self) -> bool {
        !self.pass.resume.is_empty()
    }

    /// Makes the next pass read all changes again.
    pub(crate) fn restart_passes(&mut self) {
        self.keys_after = Version::default();
        self.pass = Pass::default();
    }

    /// The request for the next page.
    pub(crate) fn next_pull(&self, markers_after: Index) -> Pull {
        // A pass leaves the changes since its start to the next pass. A sealed batch has no next pass.
        let keys_through = match self.pass.start {
            Some(start) if self.stage == Stage::CatchingUp => start.settled,
            _ => Version(u64::MAX),
        };
        let resume = self.pass.resume.clone();
        Pull::Changes { slots: self.slots, keys_after: self.keys_after, keys_through, markers_after, resume }
    }

    /// The bytes of the next page. They start at `initial_bytes`, and exceed `max_bytes` only in a long pass.
    pub(crate) fn page_budget(&self, initial_bytes: u32, max_bytes: u32) -> u32 {
        let batch_factor = 2_u32.saturating_pow(self.pages / PAGES_PER_DOUBLING);
        let excess_pages = self.pass.pages.saturating_sub(LONG_PASS_PAGES);
        let long_pass_factor = 2_u32.saturating_pow(excess_pages / PAGES_PER_DOUBLING);
        initial_bytes.saturating_mul(batch_factor).min(max_bytes).saturating_mul(long_pass_factor)
    }

    /// Records that the destination has stored a page. Returns the pass if this was its last page.
    pub(crate) fn note_import(&mut self, page: &MovePage) -> Option<PassEnd> {
        let is_first_page = self.pass.start.is_none();
        let start = *self.pass.start.get_or_insert(PassStart { settled: page.settled, index: page.read_at.index });
        self.pages = self.pages.saturating_add(1);
        self.pass.pages = self.pass.pages.saturating_add(1);
        self.pass.cost += u64::from(page.cost);

        // The pass continues while the source has more pages.
        if let Some(next) = &page.next {
            self.pass.resume = next.clone();
            return None;
        }

        // If clients write faster than the driver copies, each further pass only makes the pause longer.
        let is_growing = self.pass.cost > self.last_cost;
        self.last_cost = self.pass.cost;
        self.pass = Pass::default();
        self.keys_after = start.settled;
        self.passes += 1;

        // A small pass promises a short pause. The other two cases give up on catching up.
        let is_small = is_first_page && page.keys < FEW_KEYS;
        let should_seal = is_small || is_growing || self.passes >= PASSES_MAX;
        Some(PassEnd { through: start.index, should_seal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_of_a_pass_grow_until_it_ends() {
        let mut batch = Batch::new(SlotSet::ALL);
        let page = MovePage { next: Some(Bytes::from_static(b"more")), ..MovePage::default() };
        let mut budgets = Vec::new();
        for _ in 0..80 {
            budgets.push(batch.page_budget(100, 1_000));
            batch.note_import(&page);
        }
        assert_eq!([0, 2, 64, 70].map(|page| budgets[page]), [100, 200, 1_000, 8_000]);
        batch.note_import(&MovePage::default());
        assert_eq!(batch.page_budget(100, 1_000), 1_000);
    }
}
