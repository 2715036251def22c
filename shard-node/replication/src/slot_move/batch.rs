//! A batch: the slots that change their owner together.

use bytes::Bytes;
use fulcrum_types::{Index, Mono, MovePage, Seal, SlotSet, Version};

/// The driver seals a batch after a pass that fits in one page and has fewer keys than this.
const FEW_KEYS: u32 = 1_000;
/// The driver seals a batch after this many passes, even if clients write faster than it catches up.
const PASSES_MAX: u32 = 8;
/// The size of a page doubles after this many pages of a batch, so that a pass overtakes the new retry outcomes.
const PAGES_PER_DOUBLING: u32 = 2;
/// After this many pages of one pass, its pages grow beyond `Settings::burst_bytes`, up to the source's own limit. Even a
/// sealed pass must overtake the retry outcomes that clients add in other slots.
const LONG_PASS_PAGES: u32 = 64;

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

#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) slots: SlotSet,
    pub(crate) stage: Stage,
    /// The destination has all changes of these slots up to this version.
    pub(crate) keys_after: Version,
    pub(crate) pass: Pass,
    passes: u32,
    pages: u32,
    /// The cost of the last complete pass.
    last_cost: u64,
    /// Whether the source had removed all expired values when it sealed the slots.
    pub(crate) is_swept: bool,
    /// When the driver last asked the cluster map to seal the slots. `None` if it must ask again.
    pub(crate) sealed_in_map: Option<Mono>,
    /// Whether the driver has checked for this batch that the metadata store responds.
    pub(crate) checked_store: bool,
}

/// One read of all changes, in one or more pages.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) resume: Bytes,
    /// `settled` and `read_at` of the first page. The pass is only certain to contain the changes up to that page.
    start: Option<(Version, Index)>,
    cost: u64,
    pages: u32,
}

/// A complete pass.
pub(crate) struct PassEnd {
    /// The pass contains everything that the source had applied up to this index.
    pub(crate) through: Index,
    /// Whether the driver should stop catching up and seal the slots.
    pub(crate) is_close: bool,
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
            sealed_in_map: None,
            checked_store: false,
        }
    }

    /// The highest version that the next page may contain. The next pass copies the later changes. A sealed batch has
    /// no next pass.
    pub(crate) fn keys_through(&self) -> Version {
        let start = self.pass.start.filter(|_| self.stage == Stage::CatchingUp);
        start.map_or(Version(u64::MAX), |(settled, _)| settled)
    }

    /// The budget of the next page, if the first one has `first`. It exceeds `most` only in a long pass.
    pub(crate) fn budget(&self, first: u32, most: u32) -> u32 {
        let factor = 2_u32.saturating_pow(self.pages / PAGES_PER_DOUBLING);
        let beyond = 2_u32.saturating_pow(self.pass.pages.saturating_sub(LONG_PASS_PAGES) / PAGES_PER_DOUBLING);
        first.saturating_mul(factor).min(most).saturating_mul(beyond)
    }

    /// Records that the destination has stored a page. Returns the pass if this was its last page.
    pub(crate) fn imported(&mut self, page: &MovePage) -> Option<PassEnd> {
        let is_first = self.pass.start.is_none();
        let (settled, through) = *self.pass.start.get_or_insert((page.settled, page.read_at.index));
        self.pages = self.pages.saturating_add(1);
        self.pass.pages = self.pass.pages.saturating_add(1);
        self.pass.cost += u64::from(page.cost);
        if let Some(next) = &page.next {
            self.pass.resume = next.clone();
            return None;
        }
        let cost = std::mem::take(&mut self.pass).cost;
        // If clients write faster than the driver copies, each further pass only makes the pause longer.
        let is_growing = cost > std::mem::replace(&mut self.last_cost, cost);
        self.keys_after = settled;
        self.passes += 1;
        let is_close = (is_first && page.keys < FEW_KEYS) || is_growing || self.passes >= PASSES_MAX;
        Some(PassEnd { through, is_close })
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
            budgets.push(batch.budget(100, 1_000));
            batch.imported(&page);
        }
        assert_eq!([0, 2, 64, 70].map(|page| budgets[page]), [100, 200, 1_000, 8_000]);
        batch.imported(&MovePage::default());
        assert_eq!(batch.budget(100, 1_000), 1_000);
    }
}
