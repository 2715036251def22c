//! Background repair. A replica compares its clock with those of its peers, and pulls the writes that it lacks.
//!
//! Each replica probes every peer, and the peer reports its durable clock. A report is *covered* once the replica has
//! all its writes. Covered reports prove staleness bounds, complete a takeover and raise the floor. Most writes of a
//! report are already on their way, so the replica waits briefly before it pulls, and it pulls from one peer at a time.
//!
//! A *clock* is the set of writes that a replica has seen. The *floor* is the set of writes that every replica is known
//! to have. A peer can look up only the writes above its floor, so a replica that lacks older ones needs a [full
//! copy](super::copy). A *takeover* is the repair that a replica needs before it counts for quorums.

use super::{Core, retirement};
use crate::Room;
use crate::leaderless::clock::Clock;
use crate::leaderless::contract::Fault;
use crate::leaderless::dot_index::{IndexEntry, missing_writes};
use crate::leaderless::message::{Body, Entry, Header, Objects, Probe, Report};
use crate::leaderless::replica::Replica;
use crate::leaderless::replica::transfer;
use crate::leaderless::step::Step;
use crate::leaderless::writes;
use bytes::Bytes;
use fulcrum_types::{Mono, NodeId, VersionVector};
use std::collections::BTreeMap;
use std::time::Duration;

/// A replica merges a page above this size even if it has stopped waiting for that page.
const LARGE_PAGE_BYTES: usize = 64 * 1024;

impl Core {
    /// Probes the peers when that is due, and starts or continues the transfer of missing writes.
    pub(super) fn tick_repair(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let now = step.now.mono;
        detect_silent_peers(&mut self.replica, now);
        if self.last_probe_round.is_none_or(|last| now.since(last) >= self.probe_interval()) {
            self.waive_backlog(now);
            self.start_probe_round(now);
        }

        self.cover_reports(step);
        self.advance_transfer(now);

        // Writes that objects contain but the clock does not list yet are added between transfers.
        if self.replica.state.has_unlisted && !self.replica.transfers.is_running() {
            self.replica.list_postponed(step, self.records_per_tick)?;
        }
        Ok(())
    }

    /// The time between two rounds of probes.
    pub(super) fn probe_interval(&self) -> Duration {
        let Replica { state, options, .. } = &self.replica;
        if !state.ready && !self.replica.is_removed() {
            return options.retry_after;
        }

        // The replica probes less often while nothing waits for retirement or for garbage collection.
        let has_retired_all = state.clock.forgotten == state.era && state.awaited < state.era;
        let is_idle = !state.has_open_removal() && has_retired_all && state.writes_above_floor() == 0;
        if is_idle { options.idle_repair_every } else { options.repair_every }
    }

    /// Probes all peers.
    pub(super) fn start_probe_round(&mut self, now: Mono) {
        self.last_probe_round = Some(now);
        let replica = &mut self.replica;
        for node in replica.peers.repair_partners(&replica.state) {
            replica.probe(now, node);
            replica.peers.entry(node).update_blocking(now, &replica.state);
        }
    }

    /// Takes a peer's answer to a probe: its clock, floor and wall clock.
    pub(super) fn on_report(&mut self, step: &mut Step<'_>, from: NodeId, report: Report) {
        // Ignore the answer to a probe of an earlier incarnation, and an answer that a newer one has overtaken.
        if !self.replica.has_sent(report.probe) {
            return;
        }
        let peer = self.replica.peers.entry(from);
        peer.on_response();
        let is_overtaken = peer.latest_report().is_some_and(|latest| latest.probe.sent > report.probe.sent);
        if is_overtaken {
            return;
        }
        peer.record_wall_clock(step.now.mono, &report);

        // A report counts only if both replicas agree on the writes of retired actors.
        let is_compatible = self.reconcile_retirement(step, from, &report);
        if !is_compatible {
            return;
        }
        self.replica.peers.entry(from).add_report(report);
        retirement::revoke_if_lost(&mut self.replica);
        self.cover_reports(step);

        if is_urgent(&self.replica) {
            self.advance_transfer(step.now.mono);
        }
    }

    /// Finds the reports whose writes the replica now has, and draws the conclusions.
    pub(super) fn cover_reports(&mut self, step: &mut Step<'_>) {
        let has_changed = self.replica.peers.cover_reports(&self.replica.state.clock);
        if has_changed || self.replica.peers.configured().is_empty() {
            retirement::inherit_from_reports(&mut self.replica);
            self.raise_floor(step.now.mono);
            self.advance_takeover(step);
        }
    }

    /// Starts a transfer if one is needed, or repeats the request of the running one.
    pub(super) fn advance_transfer(&mut self, now: Mono) {
        let replica = &mut self.replica;
        if replica.is_removed() {
            return replica.transfers.stop();
        }
        if replica.transfers.is_running() {
            return transfer::retry(replica, now);
        }
        let Some(source) = next_source(replica, now) else { return };

        // The source's dot index has only the writes above its floor.
        let floor = replica.peers.latest_report(source).map(|report| report.floor.clone()).unwrap_or_default();
        if replica.state.clock.base().covers_all(&floor) {
            transfer::pull(replica, now, source);
        } else {
            self.start_copy(now, source);
        }
    }

    /// Merges a page of missing writes, and asks for the next one.
    pub(super) fn on_pulled(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        id: u64,
        objects: &Objects,
    ) -> Result<(), Fault> {
        let now = step.now.mono;
        if !self.replica.transfers.awaits(from, id) {
            // A large page can miss the timeout in every attempt.
            if objects.bytes() > LARGE_PAGE_BYTES {
                writes::store_for_peer(&mut self.replica, step, from, header, None, objects)?;
            }
            return Ok(());
        }
        self.replica.transfers.stop();

        // Merge the page. Progress with a removed replica extends the time for its hand-over.
        let accepted = match self.replica.sender(header, objects) {
            Some(sender) => self.replica.merge_all(step, &sender, &objects.entries)?,
            None => 0,
        };
        if accepted > 0 && self.replica.state.departed.contains(&from) {
            self.handover.extend_wait(now);
        }
        self.cover_reports(step);

        // Continue with this peer while it has writes that this replica lacks, and otherwise choose the next one.
        let peer = self.replica.peers.entry(from);
        if accepted == 0 {
            // The peer cannot supply the rest. Its next report shows what to do.
            peer.forget_uncovered_reports();
        }
        let needs_more = peer.oldest_uncovered_report().is_some();
        self.replica.transfers.set_far_behind(needs_more);
        if needs_more && self.replica.state.clock.base().covers_all(&objects.floor) {
            transfer::pull(&mut self.replica, now, from);
        } else {
            self.advance_transfer(now);
        }
        Ok(())
    }
}

/// Probes the peers whose responses are overdue, and marks them as silent after `silent_after`.
fn detect_silent_peers(replica: &mut Replica, now: Mono) {
    let repair_partners = replica.peers.repair_partners(&replica.state);
    replica.peers.retain(&repair_partners);
    for node in repair_partners {
        let peer = replica.peers.entry(node);
        peer.update_silence(now, replica.options.silent_after);
        if !peer.is_silent() && peer.unanswered_for(now) >= replica.options.retry_after {
            replica.probe_if_due(now, node);
        }
    }
}

/// Whether a takeover or a split waits for repair, which then pulls without a delay.
fn is_urgent(replica: &Replica) -> bool {
    !replica.state.ready || replica.slots.is_splitting
}

/// The reachable peer with the oldest uncovered report, once the writes of that report have had time to arrive.
fn next_source(replica: &Replica, now: Mono) -> Option<NodeId> {
    let (probed_at, node) = replica
        .peers
        .reachable()
        .filter_map(|(node, peer)| Some((peer.oldest_uncovered_report()?.probe.sent, *node)))
        .min()?;

    // The writes of a recent report are probably on their way.
    let delay = if is_urgent(replica) { Duration::ZERO } else { replica.options.retry_after / 2 };
    (now.since(probed_at) >= delay).then_some(node)
}

/// Reports the replica's clock to a peer, once that clock is durable.
pub(super) fn answer_probe(replica: &mut Replica, step: &Step<'_>, from: NodeId, probe: Probe) {
    replica.peers.entry(from).note_incarnation(probe.incarnation);

    let data_bytes = replica.state.totals.bytes;
    let report = Report {
        probe,
        responder: replica.state.responder(),
        wall_ms: step.own_wall_ms,
        actor: replica.actor.id(),
        sealed: replica.state.reported_seal(),
        floor: replica.state.floor.clone(),
        clock: replica.state.clock.clone(),
        data_bytes,
        disk_bytes: step.store.disk_bytes().map_or(data_bytes, |bytes| bytes.min(data_bytes)),
        awaits_recipient: replica.state.removals.awaits(from) || replica.state.departed.contains(&from),
        has_ample_room: replica.room == Room::Ample,
        waived: if replica.state.ready { VersionVector::new() } else { replica.transfers.waived() },
        cleared: replica.state.cleared.clone(),
    };
    replica.counts.repair_bytes += replica.post_when_durable(from, &Body::Report(report));
}

/// Sends a peer one page of the writes that its clock lacks.
pub(super) fn answer_pull(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    id: u64,
    theirs: &Clock,
) -> Result<(), Fault> {
    let page_bytes = replica.options.page_bytes;
    replica.index.flush(&mut replica.state, step);

    // All writes of a key share one copy of its object.
    let mut by_key: BTreeMap<Bytes, Entry> = BTreeMap::new();
    let mut bytes = 0;
    for IndexEntry { write, key } in missing_writes(&replica.state, step, theirs, page_bytes)? {
        bytes += write.size();
        if let Some(entry) = by_key.get_mut(&key) {
            if bytes > page_bytes {
                break;
            }
            entry.dots.push(write);
        } else {
            let mut entry = Entry::new(key.clone(), step.object_record(&key)?);
            bytes += entry.size();
            if bytes > page_bytes && !by_key.is_empty() {
                break;
            }
            entry.dots.push(write);
            by_key.insert(key, entry);
        }
    }

    // In the order of their dots, the writes leave the fewest gaps in the peer's clock.
    let mut entries: Vec<Entry> = by_key.into_values().collect();
    entries.sort_unstable_by_key(|entry| entry.dots.first().map(|write| write.dot));
    let objects = replica.with_floor(entries);
    replica.counts.repair_bytes += replica.post(from, &Body::Pulled { id, objects });
    Ok(())
}
