//! Requests the pages of a repair or a full copy. A replica has at most one such request in flight.
//!
//! It asks for a page only when the previous one is durable, so a slow disk slows the transfer down. The runner
//! pauses a large transfer that could fill the disk.
//! `core/repair.rs` and `core/copy.rs` start the transfers and merge the pages.
//!
//! A page that misses its timeout is sent twice. The pages of a full copy therefore begin small, double after a quick
//! response, and halve after a timeout.
//!
//! | transfer | asks for | after a timeout |
//! | --- | --- | --- |
//! | repair ([`pull`]) | the writes that this replica lacks | ends; the peer's next report starts another |
//! | full copy ([`fetch`]) | all marks, then all objects | repeats any page but the first, possibly at another peer |
//!
//! The *floor* is the set of writes that every replica is known to have. A replica that lacks writes below a peer's
//! floor needs a full copy, and takes over that floor at the end. A *mark* records that a request was applied or
//! replaced, so that a retry changes nothing.

use super::Replica;
use crate::Room;
use crate::leaderless::message::{Body, Fetch};
use crate::leaderless::peer::Peer;
use crate::leaderless::step::{MAX_PAGE_BYTES, PAGE_OBJECTS};
use bytes::Bytes;
use fulcrum_types::{Direction, Mono, NodeId, VersionVector};
use std::time::Duration;

/// A copy ends if its source leaves a page unanswered so many times.
const ATTEMPTS_PER_PAGE: u32 = 10;
/// A copy looks for another source after so many attempts.
const ATTEMPTS_PER_SOURCE: u32 = 4;
/// The first and smallest size of the pages of a copy, in bytes, unless the options allow only less.
const FIRST_PAGE_BYTES: usize = 16 * 1024;
/// A waiver raises the floors of the peers within so many rounds of probes. An earlier copy would need a second one.
const ROUNDS_PER_WAIVER: u32 = 3;

/// The running transfer of a replica, and the reasons to pause it.
#[derive(Debug, Default)]
pub(in crate::leaderless) struct Transfers {
    request: Option<PageRequest>,
    /// Whether the runner pauses large transfers.
    awaits_admission: bool,
    /// Since when the request has waited for room.
    paused_since: Option<Mono>,
    /// When the replica last waived writes, and those writes. The module `full_disk` states the rules.
    waiver: Option<(Mono, VersionVector)>,
    /// Whether the last page of a repair has left writes missing, so that many more pages can follow.
    is_far_behind: bool,
}

#[derive(Debug)]
struct PageRequest {
    source: NodeId,
    id: u64,
    /// `None` while the request waits for the end of a pause.
    sent_at: Option<Mono>,
    /// `None` in a repair through the dot index.
    copy: Option<FullCopy>,
}

#[derive(Debug)]
struct FullCopy {
    position: CopyPosition,
    /// The floor of the first page. `None` until that page arrives.
    floor: Option<VersionVector>,
    /// Unanswered requests for the current page.
    attempts: u32,
    /// The size of a page that the link can deliver in time.
    page_bytes: usize,
}

/// The first key that a full copy still lacks. It copies all marks, and then all objects.
#[derive(Clone, Debug)]
pub(in crate::leaderless) enum CopyPosition {
    Marks(Bytes),
    Objects(Bytes),
}

impl Transfers {
    pub fn set_admitted(&mut self, is_admitted: bool) {
        self.awaits_admission = !is_admitted;
    }

    /// Records a waiver. A paused copy starts over, because the floor of its first page no longer suffices.
    pub fn waive(&mut self, now: Mono, writes: VersionVector) {
        self.waiver = Some((now, writes));
        self.is_far_behind = true;
        if let Some(request) = &mut self.request {
            request.copy = None;
        }
    }

    pub fn waived(&self) -> VersionVector {
        self.waiver.as_ref().map(|(_, writes)| writes.clone()).unwrap_or_default()
    }

    pub fn forget_waiver(&mut self) {
        self.waiver = None;
    }

    pub fn is_running(&self) -> bool {
        self.request.is_some()
    }

    /// Whether the response `id` of a peer answers the request in flight.
    pub fn awaits(&self, from: NodeId, id: u64) -> bool {
        self.request.as_ref().is_some_and(|request| request.source == from && request.id == id)
    }

    pub fn stop(&mut self) {
        self.request = None;
        self.paused_since = None;
    }

    pub fn set_far_behind(&mut self, is_far_behind: bool) {
        self.is_far_behind = is_far_behind;
    }

    /// Whether a transfer can have many pages.
    fn is_large(&self, copy: Option<&FullCopy>) -> bool {
        copy.is_some() || self.is_far_behind
    }

    pub fn copy_position(&self) -> Option<&CopyPosition> {
        Some(&self.copy()?.position)
    }

    /// The floor that the running copy will take over.
    pub fn copy_floor(&self) -> Option<&VersionVector> {
        self.copy()?.floor.as_ref()
    }

    /// That floor, if the copy has passed `key`. It keeps a late message from adding a value that was deleted.
    pub fn floor_if_copied(&self, key: &[u8]) -> Option<&VersionVector> {
        match self.copy_position()? {
            CopyPosition::Objects(next) if key < &next[..] => self.copy_floor(),
            _ => None,
        }
    }

    fn copy(&self) -> Option<&FullCopy> {
        self.request.as_ref()?.copy.as_ref()
    }
}

/// Asks a peer for the first writes that this replica's clock lacks.
pub(in crate::leaderless) fn pull(replica: &mut Replica, now: Mono, source: NodeId) {
    let id = replica.next_id();
    send(replica, now, source, id, None);
}

/// Asks a peer for a page of a full copy. `floor` comes from the first page.
pub(in crate::leaderless) fn fetch(
    replica: &mut Replica,
    now: Mono,
    source: NodeId,
    position: CopyPosition,
    floor: Option<VersionVector>,
) {
    let id = replica.next_id();
    let page_bytes = next_page_bytes(replica, now);
    send(replica, now, source, id, Some(FullCopy { position, floor, attempts: 0, page_bytes }));
}

/// The size of the page that follows the one which has just arrived.
fn next_page_bytes(replica: &Replica, now: Mono) -> usize {
    let Some(PageRequest { sent_at: Some(sent_at), copy: Some(copy), .. }) = &replica.transfers.request else {
        return FIRST_PAGE_BYTES;
    };
    let was_quick = copy.attempts == 0 && now.since(*sent_at) < replica.options.silent_after / 3;
    let may_grow = was_quick && copy.page_bytes < replica.options.page_bytes;
    if may_grow { 2 * copy.page_bytes } else { copy.page_bytes }
}

/// Continues after a pause, and repeats or gives up a request that has timed out.
pub(in crate::leaderless) fn retry(replica: &mut Replica, now: Mono) {
    let timeout = replica.options.silent_after;
    let is_due = |request: &mut PageRequest| request.sent_at.is_none_or(|at| now.since(at) >= timeout);
    let Some(PageRequest { source, id, sent_at, copy }) = replica.transfers.request.take_if(is_due) else {
        return;
    };

    // A paused request is sent now. A copy that has its first page is repeated.
    let was_paused = sent_at.is_none();
    match copy {
        None if was_paused => pull(replica, now, source),
        Some(copy) if was_paused => send(replica, now, source, id, Some(copy)),
        Some(mut copy) if copy.floor.is_some() && copy.attempts < ATTEMPTS_PER_PAGE => {
            // A replica that reaches no peer gains nothing by starting over.
            let repair_partners = replica.peers.repair_partners(&replica.state);
            let reaches_any = repair_partners.iter().any(|node| replica.peers.is_reachable(*node));
            if reaches_any || !repair_partners.contains(&source) {
                copy.attempts += 1;
            }
            copy.page_bytes = FIRST_PAGE_BYTES.max(copy.page_bytes / 2);
            let source = other_source(replica, source, &copy).unwrap_or(source);
            send(replica, now, source, id, Some(copy));
        }
        // Give up the transfer. The source's next report can start a new one.
        _ => replica.peers.entry(source).forget_uncovered_reports(),
    }
}

/// Records a request, and sends it unless transfers are paused.
fn send(replica: &mut Replica, now: Mono, source: NodeId, id: u64, copy: Option<FullCopy>) {
    let is_paused = must_pause(replica, source, copy.as_ref());
    let transfers = &mut replica.transfers;
    transfers.paused_since = is_paused.then(|| transfers.paused_since.unwrap_or(now));
    let waiver_takes = ROUNDS_PER_WAIVER * replica.options.repair_every;
    let is_floor_rising = transfers.waiver.as_ref().is_some_and(|(at, _)| now.since(*at) < waiver_takes);

    let mut sent_at = None;
    if !is_paused && !is_floor_rising {
        let body = match &copy {
            Some(copy) => Body::Fetch(fetch_at(id, &copy.position, copy.page_bytes.min(replica.options.page_bytes))),
            None => Body::Pull { id, clock: replica.state.clock.clone() },
        };
        replica.counts.repair_bytes += replica.post_when_durable(source, &body);
        sent_at = Some(now);
    }
    replica.transfers.request = Some(PageRequest { source, id, sent_at, copy });
}

/// The request for the page of a full copy that begins at `position`.
fn fetch_at(id: u64, position: &CopyPosition, max_bytes: usize) -> Fetch {
    let (CopyPosition::Marks(start) | CopyPosition::Objects(start)) = position;
    Fetch {
        id,
        start: start.clone(),
        end: Bytes::new(),
        direction: Direction::Forward,
        limit: PAGE_OBJECTS,
        max_bytes,
        checksum: None,
        digest: None,
        is_repair: true,
        wants_marks: matches!(position, CopyPosition::Marks(_)),
    }
}

/// Whether the replica must not ask for a page now.
fn must_pause(replica: &Replica, source: NodeId, copy: Option<&FullCopy>) -> bool {
    let is_large = replica.transfers.is_large(copy);
    match replica.room {
        Room::Ample | Room::Tight => is_large && replica.transfers.awaits_admission,
        Room::Full if !replica.is_suspended() => {
            // The transfer can bring deletes. It may add a little data if the quorums need this replica.
            let growth = if is_large { growth_from(replica, source) } else { 0 };
            let is_optional = (growth > 0 || !replica.state.ready) && replica.quorums().others_suffice();
            is_optional || growth > MAX_PAGE_BYTES as u64
        }
        Room::Full | Room::Exhausted => true,
    }
}

/// For how long the running transfer has waited for room. `None` if it can continue.
pub(in crate::leaderless) fn paused_for(replica: &Replica, now: Mono) -> Option<Duration> {
    let request = replica.transfers.request.as_ref()?;
    let since = replica.transfers.paused_since?;
    must_pause(replica, request.source, request.copy.as_ref()).then(|| now.since(since))
}

/// See [`crate::leaderless::Core::transfer_growth`].
pub(in crate::leaderless) fn growth(replica: &Replica) -> Option<u64> {
    let request = replica.transfers.request.as_ref()?;
    if replica.transfers.is_large(request.copy.as_ref()) { Some(growth_from(replica, request.source)) } else { None }
}

/// The disk space for the data that `source` has in excess of this replica, in bytes. It is 0 if the source is silent,
/// so that the request can time out.
fn growth_from(replica: &Replica, source: NodeId) -> u64 {
    let Some(report) = replica.peers.latest_report(source) else { return 0 };
    if !replica.peers.is_reachable(source) {
        return 0;
    }

    let missing_bytes = report.data_bytes.saturating_sub(replica.state.totals.bytes);
    let compression = report.disk_bytes as f64 / report.data_bytes.max(1) as f64;
    (missing_bytes as f64 * compression) as u64
}

/// A peer that can continue a copy whose source is silent. All marks must come from one source.
fn other_source(replica: &Replica, source: NodeId, copy: &FullCopy) -> Option<NodeId> {
    let is_silent = replica.peers.get(source).is_none_or(Peer::is_silent);
    let has_all_marks = matches!(copy.position, CopyPosition::Objects(_));
    if !is_silent || !has_all_marks || copy.attempts < ATTEMPTS_PER_SOURCE {
        return None;
    }

    let floor = copy.floor.as_ref()?;
    replica
        .peers
        .reachable()
        .find(|(_, peer)| peer.latest_report().is_some_and(|report| report.floor.covers_all(floor)))
        .map(|(node, _)| *node)
}
