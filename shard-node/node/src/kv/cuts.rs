//! Consistent cuts at one replica: the snapshots that backups read.
//!
//! **Guarantees.** A pinned snapshot contains all entries up to and including the pause entry, and no later ones. It
//! expires [`SNAPSHOT_LEASE`] after the pause or after the last `Keep` entry. Snapshots must expire, because they
//! prevent the store from reclaiming overwritten data. A replica pins at most [`SNAPSHOTS_MAX`] snapshots, and a
//! primary at that limit rejects the next pause. Each replica expires its snapshots by its own clock, so another
//! replica can still be at the limit when the primary accepts a pause. Such a replica does not pin the new snapshot,
//! and readers use other replicas. A new cut never evicts an older one.
//!
//! **Protocol.** The steps of a cut are log entries, so that all replicas pin and release the same snapshots.
//! `state_machine/cut.rs` describes their effect on the group. A read carries the cut's id and the position of the
//! pause, and any replica with that snapshot can answer. A replica that has not applied the pause yet, or was rebuilt
//! since the pause, answers that the cut is gone. Snapshots survive a restart, which renews their lease.
//!
//! **Out of scope.** Combining pages and transaction decisions is the job of the backup reader
//! (`fulcrum_two_phase::cut`).

use super::KeyValueService;
use super::transactions::{Arrival, check_ids};
use crate::context::NodeContext;
use crate::kv::state_machine::{Command, page, verdicts};
use crate::log::ReplicaFault;
use fulcrum_storage::{Generation, PinId, Store, StoreSnapshot};
use fulcrum_types::{
    Answer, Answered, CutAnswer, CutId, CutOperation, CutPoint, CutStep, Entry, GroupId, LogPosition, Mono,
    PAUSE_FOREVER, Payload, RequestError, codec,
};
use std::time::Duration;

/// How long a snapshot stays pinned unless a `Keep` entry renews it.
pub(crate) const SNAPSHOT_LEASE: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that one replica pins.
pub(crate) const SNAPSHOTS_MAX: usize = 4;
/// Maximum duration of a group's pause. Transactions wait until the pause ends.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The largest page that a backup can read, in bytes.
const PAGE_BYTES_MAX: u32 = 1024 * 1024;

/// The pinned snapshots of a replica.
#[derive(Default)]
pub(super) struct Cuts {
    snapshots: Vec<PinnedSnapshot>,
}

struct PinnedSnapshot {
    id: CutId,
    point: CutPoint,
    /// Its label holds `id`, `point` and `generation`.
    pin: PinId,
    state: StoreSnapshot,
    generation: Generation,
    until: Mono,
}

impl Cuts {
    pub(super) fn len(&self) -> usize {
        self.snapshots.len()
    }

    /// Takes over the snapshots that the replica had pinned before its start.
    pub(super) fn recover(&mut self, store: &mut Store, group: GroupId, now: Mono) {
        let until = now + SNAPSHOT_LEASE;
        for (pin, state) in store.pins(group) {
            let Ok((id, point, generation)) = codec::decode(&pin.label) else {
                store.unpin(group, Some(&pin.label));
                continue;
            };
            self.snapshots.push(PinnedSnapshot { id, point, pin, state, generation: Generation(generation), until });
        }
    }

    /// Whether the snapshot limit is reached and none of the pinned snapshots belongs to cut `id`.
    fn are_full_without(&self, id: CutId) -> bool {
        self.snapshots.len() >= SNAPSHOTS_MAX && self.snapshots.iter().all(|snapshot| snapshot.id != id)
    }

    fn find(&self, id: CutId, at: LogPosition) -> Option<&PinnedSnapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.id == id && snapshot.point.position == at)
    }

    /// Releases the snapshots that have expired.
    pub(super) fn expire(&mut self, store: &mut Store, now: Mono) {
        self.release(store, |snapshot| snapshot.until <= now);
    }

    fn release(&mut self, store: &mut Store, is_over: impl Fn(&PinnedSnapshot) -> bool) {
        for PinnedSnapshot { pin, .. } in self.snapshots.extract_if(.., |snapshot| is_over(snapshot)) {
            store.unpin(pin.group, Some(&pin.label));
        }
    }
}

impl KeyValueService {
    /// Handles a request for a consistent cut: proposes a [`CutStep`], or reads from the pinned snapshot.
    pub(super) fn admit_cut(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: CutOperation,
    ) -> Result<(), ReplicaFault> {
        if let CutOperation::Step(step) = operation {
            self.admit_cut_step(node, arrival, step);
            return Ok(());
        }
        let read = self.read_snapshot(&operation)?;
        let result = read.map(|(point, answer)| {
            let mut receipt = self.receipt(node, point.position, arrival.now.mono, arrival.now.mono);
            receipt.durable = true;
            let answer = Answer::Cut(answer);
            Answered { answer, receipt }
        });
        node.reply(arrival.id, result);
        Ok(())
    }

    /// Reads from the pinned snapshot of a cut.
    pub(crate) fn read_snapshot(
        &self,
        operation: &CutOperation,
    ) -> Result<Result<(CutPoint, CutAnswer), RequestError>, ReplicaFault> {
        match operation {
            CutOperation::Step(_) => Ok(Err(RequestError::BackupCutExpired { group: self.id })),
            CutOperation::Probe => {
                let applied = self.machine.applied();
                let answer = if self.cuts.snapshots.is_empty() { CutAnswer::Done } else { CutAnswer::Pinned };
                Ok(Ok((CutPoint { position: applied.position, time: applied.time }, answer)))
            }
            CutOperation::Read { id, at, start, max_bytes } => {
                self.read_cut(*id, *at, start, (*max_bytes).clamp(1, PAGE_BYTES_MAX) as usize)
            }
            CutOperation::LookUp { id, at, transactions } => match check_ids(transactions.iter()) {
                Ok(()) => self.look_up_in_cut(*id, *at, transactions),
                Err(error) => Ok(Err(error)),
            },
        }
    }

    /// Proposes a step of a cut. The step is accepted even with fewer than `min_in_sync` replicas in sync, so that the
    /// remaining replicas can still be backed up.
    fn admit_cut_step(&mut self, node: &mut NodeContext, arrival: &Arrival, step: CutStep) {
        // Allow an unlimited pause only for a keyspace that is being dropped. The groups of such a keyspace are paused
        // forever, so that they accept no new transactions.
        let closes = self.keyspace.dropping && matches!(step, CutStep::Pause { pause, .. } if pause == PAUSE_FOREVER);
        if let CutStep::Pause { pause, .. } = step
            && (pause.is_zero() || pause > PAUSE_MAX)
            && !closes
        {
            let reason =
                format!("the pause for a backup must be longer than 0 s and at most {} s", PAUSE_MAX.as_secs());
            return node.reply(arrival.id, Err(RequestError::Invalid { reason }));
        }
        self.cuts.expire(&mut node.io.store, arrival.now.mono);
        if let CutStep::Pause { id, .. } = step
            && !closes
            && self.log.is_primary()
            && self.cuts.are_full_without(id)
        {
            let error = RequestError::TooManyBackups { group: self.id, most: SNAPSHOTS_MAX as u32 };
            return node.reply(arrival.id, Err(error));
        }
        node.requests.insert(arrival.id, self.id, arrival.deadline);
        self.queue(arrival.id, arrival.now.mono, Command::Cut(step).encode(), true);
    }

    fn read_cut(
        &self,
        id: CutId,
        at: LogPosition,
        start: &[u8],
        max_bytes: usize,
    ) -> Result<Result<(CutPoint, CutAnswer), RequestError>, ReplicaFault> {
        let Some(snapshot) = self.cuts.find(id, at) else {
            return Ok(Err(RequestError::BackupCutExpired { group: self.id }));
        };
        let page = page(
            &snapshot.state,
            self.id,
            snapshot.generation,
            self.keyspace.options.partitioning(),
            snapshot.point.time,
            start,
            max_bytes,
        )?;
        Ok(Ok((snapshot.point, CutAnswer::Page(page))))
    }

    fn look_up_in_cut(
        &self,
        id: CutId,
        at: LogPosition,
        ids: &[fulcrum_types::TransactionId],
    ) -> Result<Result<(CutPoint, CutAnswer), RequestError>, ReplicaFault> {
        let Some(snapshot) = self.cuts.find(id, at) else {
            return Ok(Err(RequestError::BackupCutExpired { group: self.id }));
        };
        let max_transaction_age = self.machine.max_transaction_age_ms();
        let found =
            verdicts(&snapshot.state, self.id, snapshot.generation, snapshot.point.time, max_transaction_age, ids)?;
        Ok(Ok((snapshot.point, CutAnswer::Verdicts(found))))
    }

    /// Handles an applied step of a backup cut. Right after a pause entry is applied, the state is exactly the state of
    /// the cut, so the replica pins a snapshot of it.
    pub(super) fn note_cut(&mut self, node: &mut NodeContext, now: Mono, entry: &Entry, answer: &CutAnswer) {
        let Payload::Command(command) = &entry.payload else {
            return;
        };
        let Ok(Command::Cut(step)) = Command::decode(command) else {
            return;
        };
        let until = now + SNAPSHOT_LEASE;
        match (step, answer) {
            (CutStep::Pause { id, .. }, CutAnswer::Paused(point)) if point.position == entry.position => {
                self.cuts.expire(&mut node.io.store, now);
                // A restart can replay the pause of a recovered snapshot.
                if self.cuts.len() >= SNAPSHOTS_MAX || self.cuts.find(id, point.position).is_some() {
                    return;
                }
                let generation = self.log.generation();
                let pin = PinId { group: self.id, label: codec::encode(&(id, point, generation.0)) };
                let state = node.io.store.pin(pin.clone());
                self.cuts.snapshots.push(PinnedSnapshot { id, point: *point, pin, state, generation, until });
            }
            (CutStep::Keep { id }, _) => {
                let kept = self.cuts.snapshots.iter_mut().filter(|snapshot| snapshot.id == id);
                kept.for_each(|snapshot| snapshot.until = until);
            }
            (CutStep::End { id }, _) => self.cuts.release(&mut node.io.store, |snapshot| snapshot.id == id),
            (CutStep::Pause { .. } | CutStep::Resume { .. }, _) => {}
        }
    }
}
