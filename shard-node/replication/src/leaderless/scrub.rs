//! The scrub finds differences that the clocks do not show. Only a bug or a bad disk causes those.
//!
//! A replica compares checksums of consecutive key ranges with each peer, one range per tick. If a checksum differs,
//! the peer sends the range. Writes in flight also cause that, so a version counts as a difference only if the replica
//! that holds it has seen every write that could have replaced it. A replica restores the versions that it has lost.

use super::contract::{Fault, Table};
use super::copy::{PAGE_OBJECTS, checksum};
use super::core::{Core, Step};
use super::message::{Body, Entry, Fetch, Header, Page};
use super::object::Version;
use super::records::decode;
use bytes::Bytes;
use fulcrum_types::{Direction, Mono, NodeId};

/// The scrub ignores values that expire within this time.
const EXPIRY_MARGIN_MS: u64 = 3_600_000;

/// Progress of a scrub.
#[derive(Debug)]
pub(super) struct Scrub {
    /// The peers that are left. The last one is being compared.
    peers: Vec<NodeId>,
    start: Bytes,
    /// The range that waits for its response: the id of the request, when it was sent, and the first key after it.
    asked: Option<(u64, Mono, Option<Bytes>)>,
}

impl Scrub {
    fn continue_at(&mut self, next: Option<Bytes>) {
        if next.is_none() {
            self.peers.pop();
        }
        (self.start, self.asked) = (next.unwrap_or_default(), None);
    }
}

impl Core {
    pub(super) fn tick_scrub(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let (now, elapsed_ms) = (step.now.mono, step.now.wall_ms.abs_diff(self.state.scrubbed_at_ms));
        let is_due = u128::from(elapsed_ms) >= self.options.scrub_every.as_millis();
        let running = self.scrub.take().or_else(|| {
            let (peers, start, asked) = (is_due.then(|| self.others.clone())?, Bytes::new(), None);
            Some(Scrub { peers, start, asked })
        });
        let Some(mut scrub) = running.filter(|_| self.state.ready) else {
            return Ok(());
        };
        let Some(&node) = scrub.peers.last() else {
            self.counts.scrubs += 1;
            self.state.scrubbed_at_ms = step.now.wall_ms;
            self.disk.dirty = true;
            return Ok(());
        };
        if !self.is_reachable(node) || !self.others.contains(&node) {
            scrub.continue_at(None);
        } else if scrub.asked.as_ref().is_none_or(|(_, sent, _)| now.since(*sent) >= self.options.silent_after) {
            let page_bytes = self.options.page_bytes;
            let page = step.try_read(|step| step.records(Table::Objects, (&scrub.start, &[]), self.chores, page_bytes));
            let Some((records, next)) = page? else {
                self.scrub = Some(scrub);
                return Ok(());
            };
            let fetch = Fetch {
                id: self.next_id(),
                start: scrub.start.clone(),
                end: next.clone().unwrap_or_default(),
                direction: Direction::Forward,
                limit: PAGE_OBJECTS,
                max_bytes: 2 * page_bytes,
                checksum: Some(checksum(&records)?),
                digest: None,
                is_repair: false,
                wants_marks: false,
            };
            scrub.asked = Some((fetch.id, now, next));
            self.peer(node).ask(now, Body::Fetch(fetch).encode());
        }
        self.scrub = Some(scrub);
        Ok(())
    }

    pub(super) fn on_scrubbed(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        let Some(scrub) = self.scrub.as_mut().filter(|scrub| scrub.peers.last() == Some(&from)) else {
            return Ok(());
        };
        let Some((_, _, end)) = scrub.asked.take_if(|(id, ..)| *id == page.id) else {
            return Ok(());
        };
        scrub.continue_at(page.next.clone().or(end));
        self.restore_lost(step, from, header, page, |_| true)
    }

    /// Restores the versions of a peer's page that this replica has lost, in the stored records that `is_suspect`
    /// selects.
    pub(super) fn restore_lost(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
        is_suspect: fn(&Bytes) -> bool,
    ) -> Result<(), Fault> {
        if !self.state.ready || !self.counts_for_reads(from, page.responder) || header.clean != self.state.clean() {
            return Ok(());
        }
        for entry in &page.objects.entries {
            if is_suspect(&step.record(&entry.key)?) {
                self.restore_lost_versions(step, page, entry)?;
            }
        }
        Ok(())
    }

    fn restore_lost_versions(&mut self, step: &mut Step<'_>, page: &Page, entry: &Entry) -> Result<(), Fault> {
        let (mut loaded, theirs) = (self.load(step, &entry.key)?, decode(&entry.object).unwrap_or_default());
        let mine = &mut loaded.object;
        if !page.base.covers_all(&self.state.floor) || !page.base.covers_all(&mine.context) {
            return Ok(());
        }
        // Each replica removes expired values by itself, without a write. The wall clock may have gone back since.
        let soon_ms = step.now.wall_ms.saturating_add(EXPIRY_MARGIN_MS);
        let is_expired = |version: &Version| version.value().is_some_and(|value| value.is_expired(soon_ms));
        let (mut is_different, mut is_restored) = (false, false);
        for version in theirs.versions.into_iter().filter(|version| version.has_data() && !is_expired(version)) {
            match mine.version(version.dot) {
                // Nothing tells which of two values with the same dot is right.
                Some(own) => is_different |= own.has_data() && *own != version,
                None if self.state.clock.contains(version.dot) => {
                    mine.add(version);
                    (is_different, is_restored) = (true, true);
                }
                None => {}
            }
        }
        self.counts.scrub_differences += u64::from(is_different);
        if is_restored {
            self.save(step, &entry.key, &mut loaded);
        }
        Ok(())
    }
}
