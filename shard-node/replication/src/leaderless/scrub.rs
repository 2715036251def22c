//! The scrub finds differences that the clocks do not show. Only a bug or a bad disk causes those.
//!
//! A replica compares checksums of consecutive key ranges with each peer, one range per tick. If a checksum differs,
//! the peer sends the range. Writes in flight also cause that, so a version counts as a difference only if the replica
//! that holds it has seen every write that could have replaced it. A replica restores the versions that it has lost.
//!
//! A *clock* is the set of writes that a replica has seen. A version is lost if the local clock contains its write, the
//! object lacks it, and nothing has replaced it.

use super::contract::{BackgroundRead, Fault, Table};
use super::message::{Body, Entry, Fetch, Header, Page};
use super::pages::checksum;
use super::records::decode;
use super::replica::Replica;
use super::step::{PAGE_OBJECTS, Step};
use bytes::Bytes;
use fulcrum_types::{Direction, Mono, NodeId};

/// The scrub ignores values that expire within this time.
const EXPIRY_MARGIN_MS: u64 = 3_600_000;

/// Runs a scrub every `scrub_every`.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    running: Option<Scrub>,
}

/// Progress of a scrub.
#[derive(Debug)]
struct Scrub {
    /// The peers that are left. The last one is being compared.
    peers: Vec<NodeId>,
    /// The first key that is not compared with that peer yet.
    start: Bytes,
    request: Option<RangeRequest>,
}

/// A range that waits for the peer's response.
#[derive(Debug)]
struct RangeRequest {
    id: u64,
    sent_at: Mono,
    /// The first key after the range. `None` for the last range.
    end: Option<Bytes>,
}

impl Scrubber {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn stop(&mut self) {
        self.running = None;
    }

    /// Starts a scrub if one is due, and compares the next range of up to `limit` keys.
    pub fn tick(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        if !replica.state.ready {
            self.stop();
            return Ok(());
        }

        // Start a scrub when it is due. A wall clock that was set back must not postpone it, so any distance counts.
        let elapsed_ms = step.now.wall_ms.abs_diff(replica.state.scrubbed_at_ms);
        if !self.is_running() && u128::from(elapsed_ms) >= replica.options.scrub_every.as_millis() {
            let peers = replica.peers.configured().to_vec();
            self.running = Some(Scrub { peers, start: Bytes::new(), request: None });
        }
        let Some(scrub) = &mut self.running else { return Ok(()) };

        // Compare with the current peer, skip a peer that is gone, or finish after the last one.
        match scrub.peers.last() {
            Some(&node) if replica.peers.is_reachable(node) && replica.peers.configured().contains(&node) => {
                scrub.request_range(replica, step, node, limit)?;
            }
            Some(_) => scrub.next_peer(),
            None => {
                self.stop();
                replica.counts.scrubs += 1;
                replica.state.record_scrub(step.now.wall_ms);
            }
        }
        Ok(())
    }

    /// Compares a peer's page with the local objects, if the scrub has asked for it.
    pub fn on_page(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        // Accept only the response to the request in flight.
        let Some(scrub) = self.running.as_mut().filter(|scrub| scrub.peers.last() == Some(&from)) else {
            return Ok(());
        };
        let Some(request) = scrub.request.take_if(|request| request.id == page.id) else {
            return Ok(());
        };

        // The peer's page can end before the requested range does. The next request continues there.
        match page.next.clone().or(request.end) {
            Some(next) => scrub.start = next,
            None => scrub.next_peer(),
        }
        restore_lost(replica, step, from, header, page, |_| true)
    }
}

impl Scrub {
    /// Sends the checksum of the next range, unless a request is in flight.
    fn request_range(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        node: NodeId,
        limit: usize,
    ) -> Result<(), Fault> {
        // Repeat an unanswered request only after `silent_after`.
        let now = step.now.mono;
        if self.request.as_ref().is_some_and(|request| now.since(request.sent_at) < replica.options.silent_after) {
            return Ok(());
        }

        // The local page defines the range. If reading it needs the disk, a later tick tries again.
        let page_bytes = replica.options.page_bytes;
        let page = step.try_read(BackgroundRead::Scrub, |step| {
            step.read_forward(Table::Objects, (&self.start, &[]), limit, page_bytes)
        })?;
        let Some(page) = page else { return Ok(()) };

        // The peer may send a larger page, because it can have objects that this replica has lost.
        let fetch = Fetch {
            id: replica.next_id(),
            start: self.start.clone(),
            end: page.next.clone().unwrap_or_default(),
            direction: Direction::Forward,
            limit: PAGE_OBJECTS,
            max_bytes: 2 * page_bytes,
            checksum: Some(checksum(&page.records)?),
            digest: None,
            is_repair: false,
            wants_marks: false,
        };
        self.request = Some(RangeRequest { id: fetch.id, sent_at: now, end: page.next });
        replica.peers.entry(node).ask(now, Body::Fetch(fetch).encode());
        Ok(())
    }

    /// Continues with the first range of the next peer.
    fn next_peer(&mut self) {
        self.peers.pop();
        self.start = Bytes::new();
        self.request = None;
    }
}

/// Restores the versions of a peer's page that this replica has lost, in the stored records that `is_suspect` selects.
pub(super) fn restore_lost(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    header: &Header,
    page: &Page,
    is_suspect: fn(&Bytes) -> bool,
) -> Result<(), Fault> {
    // The comparison is valid only between ready replicas that have retired the same actors.
    let are_both_ready = replica.state.ready && replica.membership().counts_for_reads(from, page.responder);
    if !are_both_ready || header.clean != replica.state.clean_below() {
        return Ok(());
    }

    for entry in &page.objects.entries {
        if !replica.is_orphaned(step, &entry.key) && is_suspect(&step.object_record(&entry.key)?) {
            restore_lost_versions(replica, step, page, entry)?;
        }
    }
    Ok(())
}

/// Adds the versions of a peer's object whose writes the local clock contains, but the local object lacks.
fn restore_lost_versions(replica: &mut Replica, step: &mut Step<'_>, page: &Page, entry: &Entry) -> Result<(), Fault> {
    // The peer must have seen every write that could have replaced its versions.
    let mut stored = replica.load(step, &entry.key)?;
    let mine = &mut stored.object;
    if !page.base.covers_all(&replica.state.floor) || !page.base.covers_all(&mine.context) {
        return Ok(());
    }

    // Each replica removes expired values by itself, without a write. The wall clock may have gone back since.
    let soon_ms = step.now.wall_ms.saturating_add(EXPIRY_MARGIN_MS);
    let mut theirs = decode(&entry.object).unwrap_or_default().versions;
    theirs.retain(|version| version.has_data() && !version.is_expired(soon_ms));

    let mut has_mismatch = false;
    let mut has_restored = false;
    for version in theirs {
        match mine.version(version.dot) {
            // Nothing tells which of two values with the same dot is right.
            Some(own) => has_mismatch |= own.has_data() && *own != version,
            None if replica.state.clock.contains(version.dot) => {
                mine.add(version);
                has_restored = true;
            }
            None => {}
        }
    }

    // A peer that has dropped a sealed key can have made this replica drop it too.
    let is_served = replica.slots.served.contains(step.store.slot_of(&entry.key));
    if is_served && (has_mismatch || has_restored) {
        replica.counts.scrub_differences += 1;
    }
    if has_restored {
        replica.save(step, &entry.key, &mut stored);
    }
    Ok(())
}
