//! Measures how long snapshots and copies have waited for disk space, and reports such waits.

use crate::context::NodeContext;
use crate::event::Observation;
use fulcrum_placement::STALLED_AFTER;
use fulcrum_types::{GroupId, Mono};
use std::time::Duration;

/// The node admits a transfer that barely fits, once the spare space has not grown for this long.
pub(super) const ADMIT_TIGHT_AFTER: Duration = Duration::from_secs(10);
/// A shortage is over if no offer was dropped for this long.
pub(super) const SHORTAGE_LIFETIME: Duration = Duration::from_secs(5);
/// The node reports a shortage at most this often.
const REPORT_EVERY: Duration = Duration::from_secs(60);

const _: () = assert!(
    2 * ADMIT_TIGHT_AFTER.as_millis() < STALLED_AFTER.as_millis(),
    "a tight snapshot must begin before placement replaces its learner"
);

/// A time in which offers wait although no snapshot is running.
struct Shortage {
    /// The most spare space so far, and when the disk reached it.
    spare_bytes: u64,
    grown_at: Mono,
    last_offer: Mono,
}

/// Times the current shortage.
#[derive(Default)]
pub(super) struct ShortageTimer {
    shortage: Option<Shortage>,
    next_report: Mono,
}

impl ShortageTimer {
    /// Records an offer or a copy that waits. Returns for how long the spare space has not grown.
    pub(super) fn note(&mut self, now: Mono, spare_bytes: u64) -> Duration {
        self.shortage.take_if(|shortage| {
            spare_bytes > shortage.spare_bytes || now.since(shortage.last_offer) > SHORTAGE_LIFETIME
        });
        let shortage = self.shortage.get_or_insert(Shortage { spare_bytes, grown_at: now, last_offer: now });
        shortage.last_offer = now;
        now.since(shortage.grown_at)
    }

    pub(super) fn end(&mut self) {
        self.shortage = None;
    }

    /// Reports that a snapshot or a copy of `bytes` does not fit, unless the last report is recent.
    pub(super) fn report(&mut self, node: &mut NodeContext, now: Mono, group: GroupId, bytes: u64) {
        if now >= self.next_report {
            self.next_report = now + REPORT_EVERY;
            let spare_bytes = node.io.store.spare_bytes();
            node.observe(Observation::SnapshotLacksSpace { group, bytes, spare_bytes });
        }
    }
}
