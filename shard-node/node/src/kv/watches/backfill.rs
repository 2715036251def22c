//! Copies missing change history from another replica, newest entries first. The protocol core takes no part.
//!
//! A replica asks all peers for its newest missing entry. The first peer that has it becomes the *source*, and sends one
//! page for each request. The backfill ends at the limits of the history, or when all peers lack the next entry.
//!
//! A request names the position of that entry. Two logs with the same position are equal up to it, so a page never has
//! an entry that a failover has removed from the receiver's log. Messages may be lost, repeated and reordered.

use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{Fetch, HistoryPage};
use fulcrum_types::{GroupId, Index, LogPosition, Mono, NodeId, ReplicatedTime, codec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

const PAGE_BYTES: u64 = 512 * 1024;
/// The pause between two probes of a silent peer doubles within these limits.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(500);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(8);
/// A replica tries again this long after all peers have lacked an entry, or its disk has lacked space.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The content of a [`Body::Backfill`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BackfillMessage {
    /// The group counts as watched for this time.
    Watched { remaining_ms: u64 },
    /// Asks whether the recipient has an entry.
    Probe { last: LogPosition },
    /// Answers a probe, or a request that the sender cannot serve.
    ProbeReply { last: LogPosition, has_entry: bool },
    /// Asks for a page.
    Request(MissingEntries),
    /// Answers a request.
    Page(HistoryPage),
    /// The times of snapshots, and for how many more milliseconds each protects the later entries.
    Protected(Vec<(ReplicatedTime, u64)>),
}

/// Consecutive entries that a replica lacks.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MissingEntries {
    after: Index,
    last: LogPosition,
}

impl BackfillMessage {
    pub(super) fn send(&self, node: &mut NodeContext, to: NodeId, group: GroupId) {
        node.notify_peer(to, group, Body::Backfill(codec::encode(self)));
    }
}

/// A replica's search for a source.
#[derive(Default)]
pub(crate) struct Backfill {
    source: Option<NodeId>,
    /// The peers that lack the next entry.
    lacking: BTreeSet<NodeId>,
    /// Whether all peers have lacked it.
    is_finished: bool,
    /// Whether a source has failed to send it.
    has_lost_source: bool,
    next_probe: Mono,
    probe_pause: Duration,
    lacks_space_until: Mono,
}

impl Backfill {
    /// Forgets all answers of the peers.
    pub(crate) fn restart(&mut self) {
        *self = Self { lacks_space_until: self.lacks_space_until, ..Self::default() };
    }

    pub(crate) fn pause_for_space(&mut self, now: Mono) {
        *self = Self { lacks_space_until: now + RETRY_AFTER, ..Self::default() };
    }

    pub(super) fn lacks_space(&self, now: Mono) -> bool {
        now < self.lacks_space_until
    }

    /// Whether a peer may have entries that this replica would store.
    pub(super) fn is_unfinished(&self, replica: &LocalReplica, now: Mono) -> bool {
        !self.is_finished && !self.lacks_space(now) && missing_entries(replica).is_some()
    }

    /// The peer from which this replica is copying history.
    pub(in crate::kv) fn source(&self) -> Option<NodeId> {
        self.source
    }

    /// Whether this replica has a source, or has only begun to look for one. A dead peer thus counts only briefly.
    pub(in crate::kv) fn expects_history(&self, replica: &LocalReplica, now: Mono) -> bool {
        let is_searching = self.probe_pause < PROBE_PAUSE_MAX && self.is_unfinished(replica, now);
        self.source.is_some() || is_searching
    }

    /// Asks the peers for the next entry, if that is due.
    pub(super) fn find_source(&mut self, replica: &LocalReplica, node: &mut NodeContext, now: Mono) {
        let Some(MissingEntries { last, .. }) = missing_entries(replica) else { return self.restart() };
        if self.source.is_some() || now < self.next_probe || self.lacks_space(now) {
            return;
        }

        if peers(node, replica.id).all(|peer| self.lacking.contains(&peer)) {
            *self = Self { is_finished: true, next_probe: now + RETRY_AFTER, ..Self::default() };
            return;
        }
        self.probe_pause = (2 * self.probe_pause).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
        self.next_probe = now + self.probe_pause;
        for peer in Vec::from_iter(peers(node, replica.id)) {
            BackfillMessage::Probe { last }.send(node, peer, replica.id);
        }
    }

    fn note_reply(&mut self, peer: NodeId, has_entry: bool) {
        if has_entry {
            self.source.get_or_insert(peer);
            self.is_finished = false;
            return;
        }

        // The other peers may have copied the entry since their denials. Asking them again only once ends the search
        // even if a source keeps offering an entry that it cannot send.
        let was_source = self.source.take_if(|source| *source == peer).is_some();
        if was_source && !self.has_lost_source {
            self.has_lost_source = true;
            self.lacking.clear();
        }
        self.lacking.insert(peer);
    }
}

/// Exchanges probes and pages of the change history with the peers of a replica.
pub(crate) struct HistoryTransfer<'a> {
    replica: &'a mut LocalReplica,
    backfill: &'a mut Backfill,
}

impl<'a> HistoryTransfer<'a> {
    pub(in crate::kv) fn new(replica: &'a mut LocalReplica, backfill: &'a mut Backfill) -> Self {
        Self { replica, backfill }
    }

    pub(crate) fn answer_probe(&self, node: &mut NodeContext, to: NodeId, last: LogPosition) {
        // A denial can end the peer's backfill, so a replica that may soon have the entry waits for the next probe.
        let has_entry = has_entry(self.replica, last);
        let may_get_entry = last.index > self.replica.applied().index || self.backfill.source.is_some();
        if has_entry || !may_get_entry {
            BackfillMessage::ProbeReply { last, has_entry }.send(node, to, self.replica.id);
        }
    }

    pub(crate) fn note_probe_reply(&mut self, from: NodeId, last: LogPosition, has_entry: bool) {
        if missing_entries(self.replica).is_some_and(|missing| missing.last == last) {
            self.backfill.note_reply(from, has_entry);
        }
    }

    /// Asks the source for the next page, and returns that source.
    pub(crate) fn request_page(&self, node: &mut NodeContext) -> Option<NodeId> {
        let source = self.backfill.source?;
        BackfillMessage::Request(missing_entries(self.replica)?).send(node, source, self.replica.id);
        Some(source)
    }

    /// Answers a request. Returns false if it must wait for the disk.
    pub(crate) fn send_page(
        &self,
        node: &mut NodeContext,
        to: NodeId,
        MissingEntries { after, last }: MissingEntries,
        fetch: &mut Fetch,
    ) -> bool {
        let read = || self.replica.log.storage().read_page(&node.io.store, after, last.index, PAGE_BYTES);
        let reply = match fetch.attempt(|| has_entry(self.replica, last).then(read)) {
            None => return false,
            Some(Some(Ok(page))) => BackfillMessage::Page(page),
            // The store reports damage to the node by itself.
            Some(_) => BackfillMessage::ProbeReply { last, has_entry: false },
        };
        reply.send(node, to, self.replica.id);
        true
    }

    /// Stores a page, unless it answers an earlier request.
    pub(crate) fn store_page(&mut self, node: &mut NodeContext, from: NodeId, page: HistoryPage) {
        let Some(missing) = missing_entries(self.replica) else { return };
        if page.entries.last().is_none_or(|newest| newest.entry.position != missing.last) {
            return;
        }

        let is_stored = self.replica.log.backlog_storage().backfill(&mut node.io.store, page);
        if is_stored {
            self.backfill.restart();
        }
        self.backfill.note_reply(from, is_stored);
    }
}

/// The other nodes that have data of a group.
pub(super) fn peers(node: &NodeContext, group: GroupId) -> impl Iterator<Item = NodeId> {
    node.map.iter().flat_map(move |map| map.replicas(group)).copied().filter(|peer| *peer != node.io.node)
}

/// A late fork takes no part in backfills, because its positions do not identify its entries.
fn missing_entries(replica: &LocalReplica) -> Option<MissingEntries> {
    let log = &replica.log;
    if log.is_late_fork() {
        return None;
    }

    let (first, last) = log.storage().missing_entries()?.into_inner();
    Some(MissingEntries { after: first.prev(), last: LogPosition::new(log.history().epoch_of(last), last) })
}

/// Only an applied entry has its annotation.
fn has_entry(replica: &LocalReplica, position: LogPosition) -> bool {
    let log = &replica.log;
    let is_applied = position.index <= replica.applied().index && log.history().holds(position);
    is_applied && !log.is_late_fork() && log.storage().has_entry(position.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_loss_of_a_source_discards_the_earlier_denials() {
        let mut backfill = Backfill::default();
        for denials in [1, 2] {
            backfill.note_reply(NodeId(2), false);
            backfill.note_reply(NodeId(3), true);
            backfill.note_reply(NodeId(3), false);
            assert_eq!(backfill.lacking.len(), denials);
        }
    }
}
