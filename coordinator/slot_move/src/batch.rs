//! A batch: the slots that change their owner together.

use bytes::Bytes;
use fulcrum_types::{Index, Mono, MovePage, Seal, SlotSet, Version};

/// The driver seals a batch after a pass that fits in one page and has fewer keys than this.
const FEW_KEYS: u32 = 1_000;
/// The driver seals a batch after this many passes, even if clients write faster than it catches up.
const PASSES_MAX: u32 = 8;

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
    /// Whether the driver has checked for this batch that the metadata store responds.
    pub(crate) checked_store: bool,
}

/// One read of all changes, in one or more pages.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) resume: Bytes,
    /// `settled` and `read_at` of the first page. The pass is only certain to contain the changes up to that page.
    start: Option<(Version, Index)>,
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
            checked_store: false,
        }
    }

    /// Records that the destination has stored a page. Returns the pass if this was its last page.
    pub(crate) fn imported(&mut self, page: &MovePage) -> Option<PassEnd> {
        let is_first = self.pass.start.is_none();
        let (settled, through) = *self.pass.start.get_or_insert((page.settled, page.read_at.index));
        if let Some(next) = &page.next {
            self.pass.resume = next.clone();
            return None;
        }
        self.pass = Pass::default();
        self.keys_after = settled;
        self.passes += 1;
        let is_close = (is_first && page.keys < FEW_KEYS) || self.passes >= PASSES_MAX;
        Some(PassEnd { through, is_close })
    }
}
