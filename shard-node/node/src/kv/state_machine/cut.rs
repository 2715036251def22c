//! Consistent cuts for backups, as replicated state.
//!
//! **Guarantees.** A group is paused from its `Pause` entry to its `Resume` entry. In between, it prepares and commits
//! no new transactions. A transaction therefore cannot be decided as committed during the pause. Plain writes, aborts
//! and resolves continue. The log alone shows whether the pause lasted until `Resume`. A pause expires at a fixed
//! replicated time, and `Resume` reports whether it was applied before the expiry.
//!
//! **Protocol.** [`LastCut::apply`] applies a step. Each prepare and commit first checks [`LastCut::is_paused`]. The
//! state has a record of the last cut only, and this record makes repeated steps idempotent. The module `pinned` reads
//! the snapshot of a cut.
//!
//! **Out of scope.** Each replica manages its own pinned snapshots (`kv/cuts.rs`).

use super::limits::millis;
use super::place::Place;
use super::writer::Moment;
use super::{ApplyOutcome, ApplyRejection, read_decoded};
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{CutAnswer, CutId, CutPoint, CutStep, ReplicatedTime, codec};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The record of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pause {
    id: CutId,
    point: CutPoint,
    /// Replicated time in milliseconds after which the pause is over.
    until_ms: u64,
    /// Whether the group was resumed before `until_ms`.
    resumed: bool,
}

impl Pause {
    fn is_active(&self, now: ReplicatedTime) -> bool {
        !self.resumed && now.0 <= self.until_ms
    }
}

/// The last cut of a group.
pub(crate) struct LastCut {
    place: Place,
    /// `None` if the group has never paused.
    pause: Option<Pause>,
}

impl LastCut {
    pub(super) fn load(reader: &impl Reader, place: Place) -> Result<Self, StorageError> {
        let pause = read_decoded(reader, &place.key(StateKind::Cut, &[]), "cut")?;
        Ok(Self { place, pause })
    }

    /// Whether the group is paused and must not prepare or commit new transactions.
    pub(super) fn is_paused(&self, now: ReplicatedTime) -> bool {
        self.pause.is_some_and(|pause| pause.is_active(now))
    }

    /// Applies a step of a cut.
    pub(super) fn apply(&mut self, store: &mut Store, moment: Moment, step: CutStep) -> ApplyOutcome {
        let answer = match step {
            CutStep::Pause { id, pause } => {
                if self.pause.is_some_and(|other| other.id != id && other.is_active(moment.time)) {
                    return ApplyOutcome::Rejected(ApplyRejection::PausedForBackup);
                }
                self.begin_pause(store, moment, id, pause)
            }
            CutStep::Resume { id } => self.resume(store, moment.time, id),
            CutStep::End { id } => self.end(store, id),
            CutStep::Keep { .. } => CutAnswer::Done,
        };
        ApplyOutcome::Cut(answer)
    }

    fn begin_pause(&mut self, store: &mut Store, moment: Moment, id: CutId, duration: Duration) -> CutAnswer {
        // A duplicate must not start a new pause.
        if let Some(pause) = self.pause_of(id) {
            return if pause.is_active(moment.time) { CutAnswer::Paused(pause.point) } else { CutAnswer::Lapsed };
        }

        let point = CutPoint { position: moment.position(), time: moment.time };
        let until_ms = moment.time.0.saturating_add(millis(duration));
        self.stage(store, Pause { id, point, until_ms, resumed: false });
        CutAnswer::Paused(point)
    }

    /// Ends the pause, and reports whether it has lasted until now.
    fn resume(&mut self, store: &mut Store, now: ReplicatedTime, id: CutId) -> CutAnswer {
        match self.pause_of(id) {
            Some(pause) if pause.resumed || pause.is_active(now) => {
                self.stage(store, Pause { resumed: true, ..pause });
                CutAnswer::Paused(pause.point)
            }
            _ => CutAnswer::Lapsed,
        }
    }

    /// Makes a pause expire if its cut ends without a `Resume`.
    fn end(&mut self, store: &mut Store, id: CutId) -> CutAnswer {
        if let Some(pause) = self.pause_of(id)
            && !pause.resumed
        {
            self.stage(store, Pause { until_ms: 0, ..pause });
        }
        CutAnswer::Done
    }

    fn pause_of(&self, id: CutId) -> Option<Pause> {
        self.pause.filter(|pause| pause.id == id)
    }

    fn stage(&mut self, store: &mut Store, pause: Pause) {
        store.put(Space::State, self.place.key(StateKind::Cut, &[]), codec::encode(&pause));
        self.pause = Some(pause);
    }
}
