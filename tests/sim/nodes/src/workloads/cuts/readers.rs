//! The readers of a cut. They read one after another, and each releases the cut when it has read all groups.
//!
//! The first reader scans at once. The second reader of a snapshot begins up to a second later, so that failovers,
//! restarts and splits lie between the two. It scans some groups, and gets the keys of the others.

use super::{PendingCut, Phase, STEP_WITHIN, endpoint_of};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC};
use crate::run::situations::Situation;
use crate::world::group_calls::Owner;
use crate::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_checker::TransactionKey;
use fulcrum_checker::snapshots::{Snapshot, SnapshotRead};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{
    Answer, Answered, Cut, CutId, CutStep, Direction, KeyRange, MapVersion, NodeId, Operation, Participant, Query,
    RequestError, ScanQuery, SlotSet, SnapshotToken, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};

/// Number of failed reads after which the readers abandon their cut.
const FAILURES_MAX: u32 = 5;

/// The progress of the readers of one cut.
pub(super) struct Readers {
    cut: Cut,
    map_version: MapVersion,
    /// The readers that have not released the cut. The first one is reading.
    ids: Vec<CutId>,
    /// Whether an earlier reader has read all groups.
    is_repeating: bool,
    /// The groups that the reader has yet to read. It is reading the first one.
    unread: Vec<Participant>,
    /// The next query to that group, once it is drawn.
    query: Option<Query>,
    /// The rows that this group has returned so far.
    rows: BTreeMap<Bytes, VersionedValue>,
    failures: u32,
    seen: Snapshot,
}

impl Readers {
    fn token(&self) -> SnapshotToken {
        self.cut.token(self.ids[0], self.map_version)
    }

    fn groups(&self) -> Vec<Participant> {
        self.cut.points.keys().copied().collect()
    }

    /// Returns the slots that the current group owned at the cut, according to a map that can be newer.
    fn slots(&self, map: &ClusterMap) -> SlotSet {
        let at = self.unread[0];
        let keyspace = &map.keyspaces()[&at.keyspace];
        let mut slots = SlotSet::default();
        for group in map.groups_of(at.keyspace) {
            let mut lineage = keyspace.scaling.lineage(group).map(|group| Participant { group, ..at });
            if lineage.find(|owner| self.cut.points.contains_key(owner)) == Some(at) {
                keyspace.slots.set_of(group).iter().for_each(|slot| slots.insert(slot));
            }
        }
        slots
    }

    /// Stores a response. Sets the next query if the group has more rows.
    fn store(&mut self, answer: Answer) -> Result<(), String> {
        match (self.query.take(), answer) {
            (Some(Query::Get { keys, .. }), Answer::Values(values)) if values.len() == keys.len() => {
                self.rows.extend(keys.into_iter().zip(values).filter_map(|(key, value)| Some((key, value?))));
            }
            (Some(Query::Scan(scan)), Answer::Rows { rows, next }) => {
                let covered = scan.range.covered(scan.direction, next.as_ref());
                let is_ordered = rows.is_sorted_by(|left, right| scan.direction.compare(&left.0, &right.0).is_lt());
                if !is_ordered || rows.len() > scan.limit as usize || rows.iter().any(|row| !covered.contains(&row.0)) {
                    return Err(format!("{scan:?} returned {rows:?} up to {next:?}"));
                }
                self.rows.extend(rows);
                let rest = next.map(|next| scan.range.rest(scan.direction, next));
                self.query = rest.map(|range| Query::Scan(ScanQuery { range, ..scan }));
            }
            (query, answer) => return Err(format!("unexpected response to {query:?}: {answer:?}")),
        }
        Ok(())
    }
}

/// Most pages are small, because the simulation has few keys.
fn draw_scan(rng: &mut Rng) -> Query {
    let scan = ScanQuery::new(KeyRange::default(), rng.one_of(&[1, 3, 100]), rng.one_of(&[12, 200, 100_000]));
    Query::Scan(ScanQuery { direction: Direction::reverse_if(rng.percent(50)), ..scan })
}

impl World {
    pub(super) fn begin_reading(&mut self, number: usize, pending: &PendingCut, cut: Cut) {
        self.record.event(self.now, &[cut.id.0], || format!("the cut is complete: {cut:?}"));
        if !cut.committed.is_empty() {
            self.record.count(Situation::CutWithIntent);
        }

        let readers = Readers {
            map_version: pending.map.version(),
            ids: pending.readers.clone(),
            is_repeating: false,
            unread: cut.points.keys().copied().collect(),
            query: None,
            rows: BTreeMap::new(),
            failures: 0,
            seen: Snapshot::new(pending.began, self.now),
            cut,
        };
        self.send_cut_read(number, Box::new(readers));
    }

    pub(super) fn send_cut_read(&mut self, number: usize, mut readers: Box<Readers>) {
        let at = readers.unread[0];
        let slots = readers.slots(&self.map_not_before(endpoint_of(number), readers.map_version));
        let query = readers.query.take().unwrap_or_else(|| self.draw_query(number, &readers));
        let read = readers.token().read(at.group, Some(slots), query.clone()).expect("the cut has its own groups");
        readers.query = Some(query);

        let router = &mut self.cuts.routers[number];
        router.phase = Some(Phase::Reading(readers));
        let owner = Owner::Cut(number, router.attempt);
        self.call_group(owner, at, Operation::Cut(read), STEP_WITHIN);
    }

    fn draw_query(&mut self, number: usize, readers: &Readers) -> Query {
        let keys = Vec::from_iter(self.known_keys(readers));
        let rng = &mut self.cuts.routers[number].rng;
        if readers.is_repeating && !keys.is_empty() && rng.percent(50) {
            return Query::Get { keys, coalesced: false };
        }
        draw_scan(rng)
    }

    /// Returns the keys of the current group that clients use, or that an earlier reader has found.
    fn known_keys(&self, readers: &Readers) -> BTreeSet<Bytes> {
        let keyspace = &self.plan.map.keyspaces()[&readers.unread[0].keyspace];
        let planned = self.plan.first_groups().iter().filter(|plan| plan.keyspace == keyspace.id);
        let accounts = self.transactions.workload.accounts.iter().map(|item| &item.key);
        let others = accounts.chain(readers.seen.reads().keys()).filter(|key| key.keyspace == keyspace.id);

        let slots = readers.slots(&self.plan.map);
        let keys = planned.flat_map(|plan| &plan.keys).chain(others.map(|key| &key.key));
        keys.filter(|key| slots.contains(keyspace.slot_of(key))).cloned().collect()
    }

    pub(super) fn on_cut_read(
        &mut self,
        number: usize,
        mut readers: Box<Readers>,
        result: Result<Answered, RequestError>,
    ) {
        let answered = match result {
            Ok(answered) => answered,
            Err(error) => return self.on_failed_cut_read(number, readers, &error),
        };

        self.require("snapshots", readers.store(answered.answer));
        if readers.query.is_none() {
            self.complete_group(&mut readers);
        }
        if readers.unread.is_empty() {
            return self.complete_reader(number, readers);
        }
        self.send_cut_read(number, readers);
    }

    /// Records the rows of the current group, and that its other keys have no value.
    fn complete_group(&mut self, readers: &mut Readers) {
        let mut keys = self.known_keys(readers);
        let at = readers.unread.remove(0);
        if readers.is_repeating && readers.rows.keys().any(|key| !keys.contains(key)) {
            return self.fail("snapshots", format!("the first reader found fewer keys than {:?}", readers.rows));
        }

        keys.extend(readers.rows.keys().cloned());
        let position = readers.cut.points[&at].position;
        for key in keys {
            let read = SnapshotRead { group: at.group, position, found: readers.rows.remove(&key) };
            let recorded = readers.seen.record(&TransactionKey { keyspace: at.keyspace, key }, &read);
            self.require("snapshots", recorded.map_err(|violation| violation.to_string()));
        }

        if self.metadata.read(at.group).epoch > position.epoch {
            self.record.count(Situation::CutReadAfterFailover);
        }
        let mut parents = self.plan.map.keyspaces()[&at.keyspace].scaling.parents.iter();
        if parents.any(|(child, parent)| *parent == at.group && !readers.token().groups.contains_key(child)) {
            self.record.count(Situation::CutReadAfterSplit);
        }
    }

    fn complete_reader(&mut self, number: usize, mut readers: Box<Readers>) {
        self.record.count(Situation::CutRead);
        if readers.ids.len() == 1 {
            return self.end_reading(number, *readers);
        }

        self.watch_after_snapshot(&readers.token(), &readers.seen);
        let release = CutStep::Release { readers: vec![readers.ids.remove(0)] };
        readers.is_repeating = true;
        readers.unread = readers.groups();
        self.send_unawaited(number, &readers.unread, &release);
        self.pause_readers(number, readers);
    }

    fn pause_readers(&mut self, number: usize, readers: Box<Readers>) {
        let router = &mut self.cuts.routers[number];
        router.phase = Some(Phase::Reading(readers));
        self.queue.at(self.now + router.rng.skewed(MS, SEC), SimulationEvent::Cut(number));
    }

    fn on_failed_cut_read(&mut self, number: usize, mut readers: Box<Readers>, error: &RequestError) {
        let is_lost = matches!(error, RequestError::SnapshotLost { .. });
        if matches!(error, RequestError::Invalid { .. }) || (is_lost && self.must_have_pin(&readers)) {
            return self.fail("snapshots (survival)", format!("{:?}: {error}", readers.cut));
        }

        readers.failures += 1;
        if !is_lost && readers.failures <= FAILURES_MAX {
            return self.pause_readers(number, readers);
        }
        self.record.event(self.now, &[], || format!("{} is abandoned: {error}", readers.cut.id));
        self.record.count(Situation::CutAbandoned);
        self.end_reading(number, *readers);
    }

    /// Whether a replica cannot have lost the pin. It must have stayed in place since the cut, without a rebuild or a
    /// shortage of space. A disk in memory also loses its pins in a restart. In `async`, any pin may be lost.
    fn must_have_pin(&self, readers: &Readers) -> bool {
        let group = readers.unread[0].group;
        let since = readers.seen.invoked;
        let keeps_pin = |node: NodeId| {
            let host = &self.hosts[&node];
            let losses = [host.off_at, self.rebuilt.get(&(group, node)).copied()];
            let is_stable = host.wiped_in.is_none() && losses.into_iter().flatten().all(|at| at < since);
            is_stable && self.metadata.read(group).is_in_sync(node) && !self.disks.was_short(node, since)
        };
        let in_place = self.constant_replicas(group, readers.map_version);
        !self.plan.mode_of(group).may_lose_writes() && in_place.into_iter().any(keeps_pin)
    }

    fn end_reading(&mut self, number: usize, readers: Readers) {
        let groups = readers.groups();
        let step = if self.cuts.routers[number].takes_snapshots {
            CutStep::Release { readers: readers.ids }
        } else {
            CutStep::End { id: readers.cut.id }
        };
        self.send_unawaited(number, &groups, &step);
        self.cuts.seen.push(readers.seen);
        self.schedule_cut(number);
    }
}
