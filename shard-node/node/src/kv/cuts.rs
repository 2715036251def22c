//! Consistent cuts at one replica: the snapshots that backups read.
//!
//! A *cut* is a moment at which all groups are paused. Each replica pins its state at its `Pause` entry, so that the
//! backup can read this state while writes continue.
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

use super::replica::{LocalReplica, check_ids, invalid};
use super::state_machine::{Command, PinnedState};
use crate::log::ReplicatedLog;
use crate::timers::{PAUSE_MAX, SNAPSHOT_LEASE};
use fulcrum_storage::{Fullness, Generation, PinId, StorageError, Store, StoreSnapshot};
use fulcrum_types::{
    CutAnswer, CutId, CutOperation, CutPoint, CutStep, Entry, GroupId, LogPosition, Mono, PAUSE_FOREVER, Payload,
    RequestError, codec,
};

/// Maximum number of snapshots that one replica pins.
pub(crate) const SNAPSHOTS_MAX: usize = 4;
/// Maximum number of those snapshots with a restricted id. The others remain for backups of the whole cluster.
const RESTRICTED_SNAPSHOTS_MAX: usize = 2;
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
    /// When the snapshot expires.
    expires_at: Mono,
}

impl PinnedSnapshot {
    fn reader<'a>(&'a self, replica: &'a LocalReplica) -> PinnedState<'a, StoreSnapshot> {
        PinnedState::new(&self.state, replica.id, self.generation, replica.machine.limits(), self.point.time)
    }
}

/// The result of a read from a snapshot.
pub(super) struct CutRead {
    /// The last entry that the answer reflects.
    pub(super) position: LogPosition,
    pub(super) answer: CutAnswer,
}

impl Cuts {
    pub(super) fn len(&self) -> usize {
        self.snapshots.len()
    }

    /// Takes over the snapshots that the replica had pinned before its start.
    pub(super) fn recover(&mut self, store: &mut Store, group: GroupId, now: Mono) {
        let expires_at = now + SNAPSHOT_LEASE;
        for (pin, state) in store.pins(group) {
            let Ok((id, point, generation)) = codec::decode(&pin.label) else {
                // No reader could find a snapshot without a valid label.
                store.unpin(group, Some(&pin.label));
                continue;
            };
            self.snapshots.push(PinnedSnapshot {
                id,
                point,
                pin,
                state,
                generation: Generation(generation),
                expires_at,
            });
        }
    }

    /// Checks a step before the replica proposes it.
    pub(super) fn admit_step(
        &mut self,
        replica: &LocalReplica,
        store: &mut Store,
        now: Mono,
        step: CutStep,
    ) -> Result<(), RequestError> {
        // Only a pause can need a new snapshot.
        let new_cut = match step {
            // The groups of a keyspace that is being dropped pause forever, so that they accept no new transactions.
            CutStep::Pause { pause, .. } if pause == PAUSE_FOREVER && replica.keyspace().dropping => None,
            CutStep::Pause { pause, .. } if pause.is_zero() || pause > PAUSE_MAX => {
                let most = PAUSE_MAX.as_secs();
                return Err(invalid(format!("the pause for a backup must be longer than 0 s and at most {most} s")));
            }
            CutStep::Pause { id, .. } => Some(id),
            CutStep::Resume { .. } | CutStep::Keep { .. } | CutStep::End { .. } => None,
        };

        // The primary rejects a new cut if it could not pin it. A repeated pause needs no room.
        self.expire(store, now);
        if let Some(id) = new_cut
            && replica.log.is_primary()
            && self.snapshots.iter().all(|snapshot| snapshot.id != id)
            && let Some(limit) = self.reached_limit(id)
        {
            return Err(RequestError::TooManyBackups { group: replica.id, most: limit as u32 });
        }
        Ok(())
    }

    /// Pins, renews or releases a snapshot after the replica has applied a step of its cut.
    pub(super) fn on_applied(
        &mut self,
        log: &ReplicatedLog,
        store: &mut Store,
        now: Mono,
        entry: &Entry,
        answer: &CutAnswer,
    ) {
        let Payload::Command(command) = &entry.payload else { return };
        let Ok(Command::Cut(step)) = Command::decode(command) else { return };

        match (step, answer) {
            // Right after the pause, the state is exactly that of the cut. A duplicate has a later position.
            (CutStep::Pause { id, .. }, CutAnswer::Paused(point)) if point.position == entry.position => {
                self.pin(log, store, now, id, *point);
            }
            (CutStep::Keep { id }, _) => {
                for snapshot in self.snapshots.iter_mut().filter(|snapshot| snapshot.id == id) {
                    snapshot.expires_at = now + SNAPSHOT_LEASE;
                }
            }
            (CutStep::End { id }, _) => self.release(store, |snapshot| snapshot.id == id),
            (CutStep::Pause { .. } | CutStep::Resume { .. }, _) => {}
        }
    }

    /// Pins the current state for a cut, if this replica has room.
    fn pin(&mut self, log: &ReplicatedLog, store: &mut Store, now: Mono, id: CutId, point: CutPoint) {
        self.expire(store, now);
        // A restart can replay the pause of a recovered snapshot.
        if self.reached_limit(id).is_some() || self.find(id, point.position).is_some() {
            return;
        }

        let generation = log.generation();
        let pin = PinId { group: log.id(), label: codec::encode(&(id, point, generation.0)) };
        let state = store.pin(pin.clone());
        self.snapshots.push(PinnedSnapshot { id, point, pin, state, generation, expires_at: now + SNAPSHOT_LEASE });
    }

    /// Reads from the pinned snapshot of a cut. The inner error is the response to the request.
    pub(super) fn read(
        &self,
        replica: &LocalReplica,
        operation: &CutOperation,
    ) -> Result<Result<CutRead, RequestError>, StorageError> {
        let expired = RequestError::BackupCutExpired { group: replica.id };

        let read = match operation {
            // A step is proposed to the log, and reads no snapshot.
            CutOperation::Step(_) => return Ok(Err(expired)),
            CutOperation::Probe => {
                let answer = if self.snapshots.is_empty() { CutAnswer::Done } else { CutAnswer::Pinned };
                CutRead { position: replica.applied(), answer }
            }
            CutOperation::Read { id, at, start, max_bytes } => {
                let Some(snapshot) = self.find(*id, *at) else { return Ok(Err(expired)) };
                let page = snapshot.reader(replica).page(start, (*max_bytes).clamp(1, PAGE_BYTES_MAX) as usize)?;
                CutRead { position: *at, answer: CutAnswer::Page(page) }
            }
            CutOperation::LookUp { id, at, transactions } => {
                if let Err(error) = check_ids(transactions.iter()) {
                    return Ok(Err(error));
                }
                let Some(snapshot) = self.find(*id, *at) else { return Ok(Err(expired)) };
                CutRead { position: *at, answer: CutAnswer::Verdicts(snapshot.reader(replica).verdicts(transactions)?) }
            }
        };
        Ok(Ok(read))
    }

    /// Returns the limit that leaves no room for a snapshot of cut `id`, if there is one.
    fn reached_limit(&self, id: CutId) -> Option<usize> {
        let restricted = self.snapshots.iter().filter(|snapshot| snapshot.id.is_restricted()).count();
        if id.is_restricted() && restricted >= RESTRICTED_SNAPSHOTS_MAX {
            return Some(RESTRICTED_SNAPSHOTS_MAX);
        }
        if self.len() >= SNAPSHOTS_MAX { Some(SNAPSHOTS_MAX) } else { None }
    }

    fn find(&self, id: CutId, at: LogPosition) -> Option<&PinnedSnapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.id == id && snapshot.point.position == at)
    }

    /// Releases the snapshots that have expired. On a full disk, those of restricted cuts expire at once.
    pub(super) fn expire(&mut self, store: &mut Store, now: Mono) {
        self.release(store, |snapshot| snapshot.expires_at <= now);
        if store.fullness() != Fullness::Normal {
            self.release(store, |snapshot| snapshot.id.is_restricted());
        }
    }

    fn release(&mut self, store: &mut Store, is_over: impl Fn(&PinnedSnapshot) -> bool) {
        for PinnedSnapshot { pin, .. } in self.snapshots.extract_if(.., |snapshot| is_over(snapshot)) {
            store.unpin(pin.group, Some(&pin.label));
        }
    }
}
