//! Gets and scans. The replica merges what its peers return into its own store, and then answers from that store.
//!
//! A read therefore repairs the replica that serves it. The replica also sends the merged object to each peer that
//! returned less. A response waits until its writes are durable here, so that a session never sees a write vanish.
//!
//! This file passes events to the waiting reads. `pending` decides what one read needs next, and `draft` builds its
//! response from the store.

mod draft;
mod pending;

use super::contract::{Fault, RequestId};
use super::message::{Body, Entry, Header, KnownMarks, Objects, Page};
use super::pages::with_absent_keys;
use super::read_repair::merge_and_repair;
use super::records::decode_stored;
use super::replica::Replica;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Mono, NodeId, ReadRequest, RequestError, VersionVector, WriteId};
use pending::{PendingRead, Progress};
use std::collections::BTreeMap;

/// Maximum size of the objects that a get of several keys returns.
const GET_BYTES: usize = 8 * 1024 * 1024;

/// Why a read cannot continue.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
enum ReadError {
    /// The client gets this error.
    Rejection(#[from] RequestError),
    /// The replica must stop.
    Fault(#[from] Fault),
}

/// The reads that wait for peers or for the disk.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// By the id of their current round of messages.
    pending: BTreeMap<u64, PendingRead>,
    /// The reads that wait only for the disk, as pairs of the awaited write and the key in `pending`.
    awaiting_disk: Vec<(WriteId, u64)>,
}

impl Reads {
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    pub fn start(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        id: RequestId,
        request: ReadRequest,
        deadline: Mono,
    ) -> Result<(), Fault> {
        let read = PendingRead::new(id, replica.next_id(), request, step.now.mono, deadline);
        self.advance(replica, step, read)
    }

    pub fn tick(&mut self, replica: &mut Replica, step: &mut Step<'_>) -> Result<(), Fault> {
        // Each read that still waits for the disk registers again.
        self.awaiting_disk.clear();
        for read in std::mem::take(&mut self.pending).into_values() {
            self.advance(replica, step, read)?;
        }
        Ok(())
    }

    pub fn on_persisted(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        persisted: WriteId,
    ) -> Result<(), Fault> {
        let released: Vec<_> = self.awaiting_disk.extract_if(.., |(write, _)| *write <= persisted).collect();
        for (_, id) in released {
            if let Some(read) = self.pending.remove(&id) {
                self.advance(replica, step, read)?;
            }
        }
        Ok(())
    }

    /// Merges a response to a get, also if the get is already answered.
    pub fn on_get_response(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        // Merge first. The draft is outdated if the peer has sent objects.
        replica.peers.entry(from).on_response();
        let entries = &page.objects.entries;
        let is_accepted = merge_and_repair(replica, step, from, header, page, entries)?;
        if !is_accepted {
            return Ok(());
        }

        let Some(mut read) = self.pending.remove(&page.id) else { return Ok(()) };
        if !entries.is_empty() {
            read.discard_draft();
        }
        // A response that omits some of the differences does not count. The next round fetches the rest.
        if page.next.is_none() && replica.membership().counts_for_reads(from, page.responder) {
            read.count_response(from, page);
        }
        self.advance(replica, step, read)
    }

    /// Merges a peer's page, if a scan has asked for it.
    pub fn on_page(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        // A key that the peer's page lacks counts as an empty object, so the merge also finds deletes.
        let Some(scan) = self.pending.get(&page.id).and_then(PendingRead::requested_scan) else {
            return Ok(());
        };
        let direction = scan.direction;
        let (entries, boundary) = with_absent_keys(step, &scan.range, direction, page)?;

        // Only the page of a ready member counts for the read.
        if !replica.membership().counts_for_reads(from, page.responder) {
            return Ok(());
        }
        let is_accepted = merge_and_repair(replica, step, from, header, page, &entries)?;
        if !is_accepted {
            return Ok(());
        }

        // The scan cannot return keys beyond the end of any responder's page.
        let Some(mut read) = self.pending.remove(&page.id) else { return Ok(()) };
        if let Some(boundary) = boundary {
            read.end_scan_at(boundary, direction);
        }
        read.discard_draft();
        read.count_response(from, page);
        self.advance(replica, step, read)
    }

    /// Continues a read after the replica has merged a response to its inquiry. `responder` is set if it counts.
    pub fn on_known_marks(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        known: &KnownMarks,
        responder: Option<NodeId>,
    ) -> Result<(), Fault> {
        let Some(mut read) = self.pending.remove(&known.id) else { return Ok(()) };
        if !known.objects.entries.is_empty() {
            read.discard_draft();
        }
        if let Some(node) = responder {
            read.count_inquiry_response(node);
        }
        self.advance(replica, step, read)
    }

    /// Answers a read, or keeps it until the event that it needs.
    fn advance(&mut self, replica: &mut Replica, step: &mut Step<'_>, mut read: PendingRead) -> Result<(), Fault> {
        match read.advance(replica, step) {
            Ok(Progress::AwaitsPeers) => {
                self.pending.insert(read.round_id(), read);
            }
            Ok(Progress::AwaitsDisk(write)) => {
                self.awaiting_disk.push((write, read.round_id()));
                self.pending.insert(read.round_id(), read);
            }
            Ok(Progress::Done(reply)) => step.reply(read.request_id(), Ok(reply)),
            Err(ReadError::Rejection(error)) => step.reply(read.request_id(), Err(error)),
            Err(ReadError::Fault(fault)) => return Err(fault),
        }
        Ok(())
    }
}

/// Sends a peer the objects whose digests differ from those in `keys`.
pub(super) fn answer_get(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    id: u64,
    wants_base: bool,
    mut keys: Vec<(Bytes, u64)>,
) -> Result<(), Fault> {
    // The response of a replica that is not ready only shows that it is reachable.
    if !replica.state.ready {
        keys.clear();
    }

    // Collect the objects that differ. `next` names the first key that no longer fits.
    let mut entries = Vec::new();
    let mut next = None;
    let mut bytes = 0;
    for (key, digest) in keys {
        let record = step.object_record(&key)?;
        if decode_stored(&record)?.digest() == digest {
            continue;
        }
        bytes += record.len() + key.len();
        if bytes > GET_BYTES && !entries.is_empty() {
            next = Some(key);
            break;
        }
        entries.push(Entry::new(key, record));
    }

    // Usually nothing differs, and the response needs neither base nor floor.
    let base = if wants_base || !entries.is_empty() { replica.state.clock.base() } else { VersionVector::new() };
    let objects = if entries.is_empty() { Objects::default() } else { replica.with_floor(entries) };
    let page = Page { id, responder: replica.state.responder(), base, objects, next, is_equal: false };
    replica.post(from, &Body::Got(page));
    Ok(())
}
