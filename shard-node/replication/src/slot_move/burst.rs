//! A burst: consecutive pages, of which the driver awaits only the last.
//!
//! Small pages delay clients only briefly, and several of them in flight hide the round trips. The destination stores a
//! page only if it begins where the previous one ended. The last response therefore tells which pages it has.

use crate::slot_move::contract::Progress;
use crate::slot_move::driver::Settings;
use bytes::Bytes;
use fulcrum_types::{LogPosition, MovePage};

/// A page that was read and is not known to be imported.
#[derive(Clone, Debug)]
pub(crate) struct PulledPage {
    pub(crate) page: MovePage,
    /// `None` for a page of changes. Such a page is a burst of its own.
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

#[derive(Debug, Default)]
pub(crate) struct Burst {
    pages: Vec<PulledPage>,
    /// No failover can lose the state from which this many pages were read.
    confirmed: usize,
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

    pub(crate) fn confirm(&mut self) {
        self.confirmed = self.pages.len();
    }

    /// Returns `None` before the first page.
    pub(crate) fn next_step(&mut self, settings: &Settings) -> Option<BurstStep> {
        let last = self.pages.last()?;
        let bytes: usize = self.pages.iter().map(|pulled| pulled.page.records.len()).sum();
        let has_room = self.pages.len() < settings.burst_pages as usize && bytes < settings.burst_bytes as usize;
        let next_start = if has_room && last.copy_start.is_some() { last.page.next.clone() } else { None };
        if self.sent == self.confirmed {
            return Some(next_start.map_or(BurstStep::Confirm(last.page.read_at), BurstStep::Pull));
        }

        let page = self.pages[self.sent].clone();
        if next_start.is_none() && self.sent + 1 == self.pages.len() {
            return Some(BurstStep::Finish(page));
        }
        self.sent += 1;
        Some(BurstStep::Send(page))
    }

    /// Ends the burst. Counts the pages of the copy that lie before the destination's position.
    pub(crate) fn finish(&mut self, copy_start: Option<&Bytes>, progress: &mut Progress) {
        for pulled in std::mem::take(self).pages {
            if pulled.copy_start.is_some_and(|start| copy_start.is_none_or(|position| start < position)) {
                progress.keys += u64::from(pulled.page.keys);
                progress.bytes += pulled.page.records.len() as u64;
                progress.examined += u64::from(pulled.page.examined);
                progress.waiting = None;
            }
        }
    }
}
