//! Background repair. A replica compares its clock with those of its peers, and pulls the writes that it lacks.
//!
//! Each replica probes every peer, and the peer reports its durable clock. A report is *covered* once the replica has
//! all its writes. Covered reports prove staleness bounds, complete a takeover and raise the floor. Most writes of a
//! report are already on their way, so the replica waits briefly before it pulls, and it pulls from one peer at a time.

use super::clock::Clock;
use super::contract::{Fault, Table};
use super::copy::Transfer;
use super::core::{Core, Step};
use super::message::{Body, Entry, Header, Listed, Objects, Probe, Report, listed_size};
use super::records::{DOT_BYTES, Indexed, RUN_LENGTH, after_dot, dot_key, dot_of};
use super::time::Reading;
use bytes::Bytes;
use fulcrum_types::{DataId, Direction, Dot, Mono, NodeId, codec};
use std::collections::BTreeMap;
use std::time::Duration;

/// A replica keeps this many uncovered reports per peer. The oldest stay, so that a replica that lags under load still
/// covers one from time to time.
const REPORTS_AHEAD: usize = 3;
/// A page of a repair names at most one dot per this many bytes of `page_bytes`.
const BYTES_PER_DOT: usize = 32;
/// A replica merges a page above this size even if it has stopped waiting for that page.
const LARGE_PAGE_BYTES: usize = 64 * 1024;

impl Core {
    pub(super) fn round_interval(&self) -> Duration {
        let state = &self.state;
        let is_retired = state.clock.forgotten == state.era && state.awaited < state.era;
        let is_settled = state.departed.is_empty() && is_retired && self.unreported() == 0;
        match (state.ready || self.is_removed(), is_settled) {
            (false, _) => self.options.retry_after,
            (true, false) => self.options.repair_every,
            (true, true) => self.options.idle_repair_every,
        }
    }

    /// Number of writes above the floor.
    pub(super) fn unreported(&self) -> u64 {
        self.state.clock.above(&self.state.floor)
    }

    pub(super) fn tick_repair(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let (now, partners) = (step.now.mono, self.partners());
        self.peers.retain(|node, peer| partners.contains(node) || peer.has_mail());
        for node in partners {
            let (options, peer) = (&self.options, self.peers.entry(node).or_default());
            let waited = peer.unanswered_since.map_or(Duration::ZERO, |since| now.since(since));
            peer.is_silent = waited >= options.silent_after;
            if waited >= options.retry_after && !peer.is_silent {
                self.probe_soon(now, node);
            }
        }
        self.start_round(now);
        self.cover_reports(step);
        self.tick_transfer(now);
        let is_catching_up = self.transfer.is_some();
        if self.state.has_unlisted && !is_catching_up {
            self.list_postponed(step, self.chores)?;
        }
        Ok(())
    }

    /// Probes all peers if that is due.
    pub(super) fn start_round(&mut self, now: Mono) {
        if self.last_round.is_some_and(|last| now.since(last) < self.round_interval()) {
            return;
        }
        self.last_round = Some(now);
        let has_unreported = self.unreported() > 0;
        for node in self.partners() {
            self.probe(now, node);
            let (clock, peer) = (&self.state.clock, self.peers.entry(node).or_default());
            let is_behind = has_unreported && peer.latest().is_none_or(|report| !report.clock.includes(clock));
            peer.blocking_since = is_behind.then(|| peer.blocking_since.unwrap_or(now));
        }
    }

    pub(super) fn probe_all_soon(&mut self, now: Mono) {
        self.partners().into_iter().for_each(|node| self.probe_soon(now, node));
    }

    /// Probes a peer, unless the last probe was sent less than `retry_after` ago.
    pub(super) fn probe_soon(&mut self, now: Mono, node: NodeId) {
        let interval = self.options.retry_after;
        if self.peer(node).probed.is_none_or(|at| now.since(at) >= interval) {
            self.probe(now, node);
        }
    }

    fn probe(&mut self, now: Mono, node: NodeId) {
        let (incarnation, sent) = (self.incarnation, now);
        let body = Body::Probe(Probe { incarnation, sent }).encode();
        self.counts.repair_bytes += body.len() as u64;
        let peer = self.peer(node);
        peer.probed = Some(now);
        peer.ask(now, body);
    }

    pub(super) fn on_probe(&mut self, step: &mut Step<'_>, from: NodeId, probe: Probe) {
        let peer = self.peer(from);
        if std::mem::replace(&mut peer.incarnation, probe.incarnation) != probe.incarnation {
            // The peer may have started on another disk, with writes that its earlier reports do not list.
            let reports = peer.ahead.iter_mut().chain(&mut peer.covered);
            reports.for_each(|report| report.sealed = DataId::ZERO);
        }
        let state = &self.state;
        let report = Report {
            probe,
            responder: self.responder(),
            wall_ms: step.own_wall_ms,
            actor: self.last_dot.actor,
            sealed: self.reported_seal(),
            floor: state.floor.clone(),
            clock: state.clock.clone(),
        };
        self.counts.repair_bytes += self.post_when_durable(from, &Body::Report(report));
    }

    pub(super) fn on_report(&mut self, step: &mut Step<'_>, from: NodeId, report: Report) {
        if report.probe.incarnation != self.incarnation {
            return;
        }
        let peer = self.peer(from);
        peer.answered();
        peer.durable_version = peer.durable_version.max(report.responder.version);
        if peer.latest().is_some_and(|latest| latest.probe.sent > report.probe.sent) {
            return;
        }
        peer.reading = Some(Reading { wall_ms: report.wall_ms, asked: report.probe.sent, received: step.now.mono });
        if !self.is_removed() && self.has_given_up_writes(&report) {
            if self.is_in_sync(from) {
                self.discard(step, report.clock.retired);
            }
            return;
        }
        if !self.is_removed() && self.is_ahead_of_members(from, &report) {
            return self.discard(step, DataId::ZERO);
        }
        if !self.is_removed() && !self.state.has_unlisted && report.clock.retired > self.state.sealed {
            // The replica has no write of these actors that the group lacks.
            self.state.sealed = report.clock.retired;
            self.disk.dirty = true;
        }
        let ahead = &mut self.peer(from).ahead;
        ahead.truncate(REPORTS_AHEAD - 1);
        ahead.push_back(report);
        self.revoke_lost_retirement();
        self.cover_reports(step);
        if !self.state.ready {
            self.tick_transfer(step.now.mono);
        }
    }

    /// Finds the reports whose writes the replica now has, and draws the conclusions.
    pub(super) fn cover_reports(&mut self, step: &mut Step<'_>) {
        let (clock, mut has_changed) = (&self.state.clock, false);
        for peer in self.peers.values_mut() {
            let Some(newest) = peer.ahead.iter().rposition(|report| clock.includes(&report.clock)) else {
                continue;
            };
            let report = peer.ahead.drain(..=newest).next_back();
            let old = std::mem::replace(&mut peer.covered, report);
            if old.zip(peer.covered.as_ref()).is_some_and(|(old, new)| old.clock != new.clock) {
                peer.blocking_since = None;
            }
            has_changed = true;
        }
        if has_changed || self.others.is_empty() {
            self.follow_retirement();
            self.raise_floor(step.now.mono);
            self.join(step);
        }
    }

    /// Starts or repeats a transfer from the peer with the oldest uncovered report.
    pub(super) fn tick_transfer(&mut self, now: Mono) {
        if self.is_removed() {
            self.transfer = None;
            return;
        }
        if self.transfer.is_some() {
            return self.retry_transfer(now);
        }
        let pull_delay = if self.state.ready { self.options.retry_after / 2 } else { Duration::ZERO };
        let reachable = self.peers.iter().filter(|(_, peer)| !peer.is_silent);
        let oldest = reachable.filter_map(|(node, peer)| Some((peer.ahead.front()?.probe.sent, *node))).min();
        let Some((_, node)) = oldest.filter(|(sent, _)| now.since(*sent) >= pull_delay) else {
            return;
        };
        let floor = self.peer(node).latest().map(|report| report.floor.clone()).unwrap_or_default();
        if self.state.clock.base().covers_all(&floor) {
            return self.pull(now, node);
        }
        self.start_copy(now, node);
    }

    /// Asks for the next page once the previous one is durable. A slow disk therefore slows the repair down.
    pub(super) fn pull(&mut self, now: Mono, from: NodeId) {
        let (id, sent) = (self.next_id(), (!self.must_pause()).then_some(now));
        self.transfer = Some(Transfer::new(from, id, sent));
        if sent.is_some() {
            let clock = self.state.clock.clone();
            self.counts.repair_bytes += self.post_when_durable(from, &Body::Pull { id, clock });
        }
    }

    pub(super) fn on_pull(&mut self, step: &mut Step<'_>, from: NodeId, id: u64, theirs: &Clock) -> Result<(), Fault> {
        self.store_index(step);
        let mut entries: BTreeMap<Bytes, Entry> = BTreeMap::new();
        let mut bytes = 0;
        for (dot, key) in self.missing_dots(step, theirs)? {
            let first =
                if entries.contains_key(&key) { None } else { Some(Entry::new(key.clone(), step.record(&key)?)) };
            bytes += listed_size(&dot) + first.as_ref().map_or(0, Entry::size);
            if bytes > self.options.page_bytes && !entries.is_empty() {
                break;
            }
            entries.extend(first.map(|entry| (key.clone(), entry)));
            entries.entry(key).and_modify(|entry| entry.dots.push(dot));
        }
        let mut entries: Vec<Entry> = entries.into_values().collect();
        entries.sort_unstable_by_key(|entry| entry.dots.first().map(|(dot, _)| *dot));
        let objects = self.objects(entries);
        let body = Body::Pulled { id, objects }.encode();
        self.counts.repair_bytes += body.len() as u64;
        self.peer(from).post(body);
        Ok(())
    }

    /// Looks up the first writes above the floor that a peer's clock lacks.
    pub(super) fn missing_dots(&self, step: &mut Step<'_>, theirs: &Clock) -> Result<Vec<(Listed, Bytes)>, Fault> {
        let limit = self.options.page_bytes.div_ceil(BYTES_PER_DOT);
        let mut found = Vec::new();
        for (actor, (first, last)) in self.state.clock.without(theirs, theirs.retired) {
            let first = first.max(self.state.floor.get(actor).saturating_add(1));
            if found.len() >= limit {
                break;
            }
            if first <= last {
                look_up(step, actor, (first, last), limit, &mut found)?;
            }
        }
        Ok(found)
    }

    pub(super) fn on_pulled(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        id: u64,
        objects: &Objects,
    ) -> Result<(), Fault> {
        if self.transfer.take_if(|transfer| transfer.is_answered_by(from, id)).is_none() {
            // A large page can miss the timeout in every attempt.
            return if objects.bytes() > LARGE_PAGE_BYTES {
                self.on_store(step, from, header, None, objects)
            } else {
                Ok(())
            };
        }
        let mut has_progress = false;
        if let Some(sender) = self.sender(header, objects) {
            for entry in &objects.entries {
                has_progress |= self.merge_entry(step, &sender, entry)?.is_some();
            }
        }
        if has_progress && self.state.departed.contains(&from) {
            self.joining.removed_at = step.now.mono;
        }
        self.cover_reports(step);
        let (now, peer) = (step.now.mono, self.peer(from));
        if !has_progress {
            // The peer cannot supply the rest. Its next report shows what to do.
            peer.ahead.clear();
        }
        if peer.ahead.is_empty() {
            self.tick_transfer(now)
        } else {
            self.pull(now, from)
        }
        Ok(())
    }
}

/// Appends the keys of a range of dots to `found`, until it has `limit` entries.
fn look_up(
    step: &mut Step<'_>,
    actor: DataId,
    (first, last): (u64, u64),
    limit: usize,
    found: &mut Vec<(Listed, Bytes)>,
) -> Result<(), Fault> {
    let dot = |counter| Dot { actor, counter };
    let end = after_dot(dot(last.saturating_add(RUN_LENGTH as u64)));
    let (mut is_damaged, mut next) = (false, first);
    step.store.scan(Table::Dots, &dot_key(dot(first)), &end, Direction::Forward, &mut |name, record| {
        let Some(record) = record.filter(|_| name.len() == DOT_BYTES) else {
            return true;
        };
        let keys = codec::decode::<Vec<Indexed>>(&record).ok();
        let Some((run_end, keys)) = dot_of(name).zip(keys) else {
            is_damaged = true;
            return false;
        };
        let run_start = run_end.counter.saturating_add(1).saturating_sub(keys.len() as u64);
        for (counter, (key, marks)) in
            (run_start..=run_end.counter).zip(keys).filter(|(at, _)| (first..=last).contains(at))
        {
            found.push(((dot(counter), marks), key));
            next += u64::from(counter == next);
        }
        next <= last && found.len() < limit
    })?;
    if is_damaged { Err(Fault::Damaged(Table::Dots)) } else { Ok(()) }
}
