//! A burst: consecutive pages, of which the driver awaits only the last.
//!
//! Small pages delay clients only briefly, and several of them in flight hide the round trips. The destination stores a
//! page only if it begins where the previous one ended. The last response therefore tells which pages it has.
//!
//! A source that can lose writes in a failover must *confirm* the pages before the driver sends them. The destination
//! could otherwise import a write that the source later loses.

use crate::slot_move::contract::Progress;
use crate::slot_move::driver::Settings;
use bytes::Bytes;
use fulcrum_types::{LogPosition, MovePage};

/// A page that was read and is not known to be imported.
#[derive(Clone, Debug)]
pub(crate) struct PulledPage {
    pub(crate) page: MovePage,
    /// The key at which a page of the initial copy begins. `None` for a page of later changes, which is a burst of its
    /// own.
    pub(crate) copy_start: Option<Bytes>,
}

/// The next step of a burst.
pub(crate) enum BurstStep {
    /// Read the page of the copy that begins at this key.
    Pull(Bytes),
    /// Make sure that no failover can lose the state up to this position.
    Confirm(LogPosition),
    /// Import a page without waiting for the response.
    Send(PulledPage),
    /// Import the last page.
    Finish(PulledPage),
}

/// The pages of the current burst. Each is read, then confirmed, then sent.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    pages: Vec<PulledPage>,
    /// Number of pages, from the first one on, whose content no failover can lose.
    confirmed: usize,
    /// Number of pages that were sent to the destination.
    sent: usize,
}

impl Burst {
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds a page. All pages must come from one epoch, so that a confirmation of the last one covers the others.
    pub(crate) fn push(&mut self, page: PulledPage) {
        self.pages.push(page);
    }

    /// Records that no failover can lose the pages that were read so far.
    pub(crate) fn confirm(&mut self) {
        self.confirmed = self.pages.len();
    }

    /// Takes the next step. A page that it returns in [`BurstStep::Send`] counts as sent. Returns `None` before the
    /// first page.
    pub(crate) fn next_step(&mut self, settings: &Settings) -> Option<BurstStep> {
        // The burst grows while it has room and the initial copy has another page.
        let last = self.pages.last()?;
        let bytes: usize = self.pages.iter().map(|pulled| pulled.page.records.len()).sum();
        let has_room = self.pages.len() < settings.burst_pages as usize && bytes < settings.burst_bytes as usize;
        let next_start = if has_room && last.copy_start.is_some() { last.page.next.clone() } else { None };

        // No page is ready to be sent. One confirmation covers all pages, so it comes after the last read.
        if self.sent == self.confirmed {
            return match next_start {
                Some(start) => Some(BurstStep::Pull(start)),
                None => Some(BurstStep::Confirm(last.page.read_at)),
            };
        }

        // Send the next confirmed page. The driver awaits only the last one.
        let page = self.pages[self.sent].clone();
        if next_start.is_none() && self.sent + 1 == self.pages.len() {
            return Some(BurstStep::Finish(page));
        }
        self.sent += 1;
        Some(BurstStep::Send(page))
    }

    /// Panics if the burst is too long, or has sent a page that a failover can lose.
    pub(crate) fn assert_invariants(&self, settings: &Settings) {
        assert!(self.sent <= self.confirmed, "a slot move has sent a page before its confirmation");
        assert!(self.confirmed <= self.pages.len(), "a slot move has confirmed a page that it has not read");
        assert!(self.pages.len() <= settings.burst_pages as usize, "a burst of a slot move exceeds `burst_pages`");
    }

    /// Ends the burst. Counts the pages of the copy that lie before the destination's position.
    pub(crate) fn finish(&mut self, copy_start: Option<&Bytes>, progress: &mut Progress) {
        for pulled in std::mem::take(self).pages {
            let Some(page_start) = pulled.copy_start else { continue };
            let is_imported = copy_start.is_none_or(|position| page_start < position);
            if is_imported {
                progress.keys += u64::from(pulled.page.keys);
                progress.bytes += pulled.page.records.len() as u64;
                progress.examined += u64::from(pulled.page.examined);
                progress.waiting = None;
            }
        }
    }
}
