//! The pauses of consistent cuts, as replicated state.
//!
//! **Guarantees.** A group is paused from a `Pause` entry to its `Resume` entry. In between, it prepares and commits
//! no new transactions. Plain writes, aborts and resolves continue. A pause expires at a fixed replicated time, and
//! `Resume` reports whether it was applied before the expiry. Pauses can overlap, so cuts never compete for a group.
//!
//! **Limited pauses** take at most a tenth of the time, whatever the routers do. Each millisecond in which the group
//! has one adds 12 ms to its *debt*, which shrinks as time passes. A probe tells a router when the debt will be low.
//! All waiting routers thus pause the group at the same time, and that time counts once. The pauses of snapshots and of
//! restricted backups are limited.
//!
//! A failover can prolong one pause to 2 s, whose debt would stop snapshots for 21 s. The debt therefore has a cap.
//! A group cannot tell why a pause is long, so the cap holds only while a second, *long-term debt* is low.
//!
//! **Out of scope.** Each replica manages its own pins (`kv/cuts.rs`).

use super::limits::millis;
use super::place::Place;
use super::transactions::{PreparedTransaction, Transactions};
use super::writer::EntryWriter;
use super::{ApplyOutcome, StateMachine, read_decoded};
use fulcrum_storage::{Reader, Space, StateKind, StorageError};
use fulcrum_types::in_doubt::IN_DOUBT_TIMEOUT;
use fulcrum_types::{
    CutAnswer, CutId, CutPause, CutPoint, CutScope, CutStep, CutTransaction, KeyRange, LastTransaction, PausedGroup,
    PinnedGroup, ReplicatedTime, TransactionId, codec,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The debt for one millisecond of a limited pause. The guarantee is a tenth, and groups do not pause exactly together.
const DEBT_PER_MS: u64 = 12;
/// Routers wait until the debt has fallen to this value.
const LOW_DEBT_MS: u64 = 1_000;
/// For this long after a pause, they also wait for a lower debt. One slow cut then hardly delays the next.
const REPAY_FOR_MS: u64 = 500;
/// Above this debt, the group rejects limited pauses. A router can be about 180 ms later than the first one.
const DEBT_MAX_MS: u64 = 3_000;
/// The cap of the debt. After a long pause, routers wait 3.1 s, which is less than the default deadline.
const DEBT_CAP_MS: u64 = 4_100;
/// The long-term debt for one millisecond. It is lower than [`DEBT_PER_MS`], so it shrinks even during steady cuts.
const LONG_TERM_DEBT_PER_MS: u64 = 10;
/// The long-term debt beyond this value counts as debt, without a cap. It covers two of the longest pauses.
const LONG_TERM_DEBT_ALLOWED_MS: u64 = 40_000;
const _: () = assert!(DEBT_MAX_MS < DEBT_CAP_MS, "a group must rest after a long pause");
/// Above this number of records, the group drops those of ended pauses.
const RECORDS_KEPT: usize = 8;
/// At this number of records, the group rejects limited pauses.
const RECORDS_MAX: usize = 256;
/// From this age on, [`CutScope::Settled`] omits a prepared transaction. Its recovery has then met a silent group.
const LONG_IN_DOUBT_MS: u64 = 3_000;
const _: () = assert!(2 * IN_DOUBT_TIMEOUT.as_millis() < LONG_IN_DOUBT_MS as u128, "a recovery needs its time");

/// The record of one pause. It also answers repeated steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pause {
    id: CutId,
    point: CutPoint,
    /// Replicated time in milliseconds after which the pause is over.
    until_ms: u64,
    /// Whether the group was resumed before `until_ms`.
    resumed: bool,
    is_limited: bool,
    /// Number of transactions in the first response.
    prepared: u32,
}

impl Pause {
    fn is_active(&self, now: ReplicatedTime) -> bool {
        !self.resumed && now.0 <= self.until_ms
    }
}

/// The active and the latest pauses of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pauses {
    /// Oldest first.
    recent: Vec<Pause>,
    debt_ms: u64,
    long_term_debt_ms: u64,
    /// The replicated time of both debts.
    debt_at_ms: u64,
}

impl StateMachine {
    /// Whether this cut pauses the group at its last applied entry.
    pub(crate) fn has_pause(&self, id: CutId) -> bool {
        self.pauses.recent.iter().any(|pause| pause.id == id && pause.is_active(self.time()))
    }

    /// Describes the applied state for a pin. `None` in cluster version 1.
    pub(crate) fn describe_pin(&self, scope: &CutScope) -> Option<PinnedGroup> {
        let last_transaction = match scope {
            _ if writers_in(&self.transactions, scope, self.time()).next().is_some() => LastTransaction::Unresolved,
            CutScope::Range(range) => self.last_transaction_in_range(range)?,
            CutScope::Settled => self.last_transaction_in_range(&KeyRange::default())?,
        };
        let slots = self.served_slots().map(|slots| slots.len() as u32);
        Some(PinnedGroup { position: self.position, slots, last_transaction })
    }

    /// Returns the transactions whose keys a scope excludes in the applied state.
    pub(crate) fn omitted_by(&self, scope: &CutScope) -> Vec<TransactionId> {
        let is_omitted = |prepared| *scope == CutScope::Settled && is_long_in_doubt(prepared, self.time());
        self.transactions.prepared().filter(|(_, prepared)| is_omitted(prepared)).map(|(id, _)| id).collect()
    }

    /// Returns the longest time for which the group stays paused, or `None` if it is not paused at `now`.
    pub(crate) fn pause_left(&self, now: ReplicatedTime) -> Option<Duration> {
        let active = self.pauses.recent.iter().filter(|pause| pause.is_active(now));
        active.map(|pause| Duration::from_millis(pause.until_ms - now.0)).max()
    }
}

impl Pauses {
    pub(super) fn load(reader: &impl Reader, place: Place) -> Result<Self, StorageError> {
        Ok(read_decoded(reader, &place.key(StateKind::Cut, &[]), "cut")?.unwrap_or_default())
    }

    /// Whether the group is paused and must not prepare or commit new transactions.
    pub(super) fn is_paused(&self, now: ReplicatedTime) -> bool {
        self.recent.iter().any(|pause| pause.is_active(now))
    }

    /// Applies a step of a cut.
    pub(super) fn apply(
        &mut self,
        writer: &mut EntryWriter<'_>,
        place: Place,
        transactions: &Transactions,
        step: &CutStep,
    ) -> Result<ApplyOutcome, StorageError> {
        let now = writer.moment.time;
        let answer = match step {
            CutStep::Pin(_) | CutStep::Keep { .. } | CutStep::Release { .. } | CutStep::Leave { .. } => {
                return Ok(ApplyOutcome::Cut(CutAnswer::Done));
            }
            CutStep::Probe => return Ok(ApplyOutcome::Cut(self.resting(now))),
            CutStep::Pause(request) => self.pause(writer, transactions, request, &CutScope::ALL),
            CutStep::PauseFor(request) => self.pause(writer, transactions, &request.0, &request.1),
            CutStep::Resume { id, transactions: ids } => self.resume(writer, transactions, *id, ids)?,
            CutStep::End { id } => self.end(now, *id),
        };
        debug_assert!(self.debt_at_ms == now.0, "a change of the pauses must update the debt");
        writer.store.put(Space::State, place.key(StateKind::Cut, &[]), codec::encode(self));
        Ok(ApplyOutcome::Cut(answer))
    }

    /// Returns the debt and the long-term debt.
    fn debts_at(&self, now: ReplicatedTime) -> (u64, u64) {
        let limited = self.recent.iter().filter(|pause| pause.is_limited && !pause.resumed);
        let paused_until_ms = limited.map(|pause| pause.until_ms.min(now.0)).max().unwrap_or(0);
        let paused_ms = paused_until_ms.saturating_sub(self.debt_at_ms);
        let rested_ms = now.0.saturating_sub(self.debt_at_ms + paused_ms);

        // A debt also shrinks during a pause.
        let after_pause = |debt_ms: u64, per_ms: u64| debt_ms.saturating_add(paused_ms.saturating_mul(per_ms - 1));
        let capped_ms = after_pause(self.debt_ms, DEBT_PER_MS).min(DEBT_CAP_MS).saturating_sub(rested_ms);
        let long_term_ms = after_pause(self.long_term_debt_ms, LONG_TERM_DEBT_PER_MS).saturating_sub(rested_ms);
        (capped_ms.max(long_term_ms.saturating_sub(LONG_TERM_DEBT_ALLOWED_MS)), long_term_ms)
    }

    /// Call it before any change of the pauses.
    fn update_debt(&mut self, now: ReplicatedTime) {
        (self.debt_ms, self.long_term_debt_ms) = self.debts_at(now);
        self.debt_at_ms = now.0;
    }

    fn resting(&self, now: ReplicatedTime) -> CutAnswer {
        let (debt_ms, _) = self.debts_at(now);
        let repaid_ms = debt_ms.min(self.debt_at_ms.saturating_add(REPAY_FOR_MS).saturating_sub(now.0));
        CutAnswer::Resting(Duration::from_millis(repaid_ms.max(debt_ms.saturating_sub(LOW_DEBT_MS))))
    }

    fn pause(
        &mut self,
        writer: &EntryWriter<'_>,
        transactions: &Transactions,
        request: &CutPause,
        scope: &CutScope,
    ) -> CutAnswer {
        let now = writer.moment.time;
        let mut group = describe(writer, transactions, request, scope);
        let prepared = group.prepared.len() as u32;
        self.update_debt(now);

        // A duplicate must not start a new pause. It must name all intents of the pin, even those resolved since.
        if let Some(first) = self.find(request.id) {
            group.point = first.point;
            let is_unchanged = first.is_active(now) && first.prepared == prepared;
            return if is_unchanged { CutAnswer::Paused(group) } else { CutAnswer::Lapsed };
        }

        let surplus = self.recent.len().saturating_sub(RECORDS_KEPT);
        self.recent.extract_if(.., |pause| !pause.is_active(now)).take(surplus).for_each(drop);
        let is_limited = request.is_limited || request.id.is_restricted();
        if is_limited && (self.debt_ms > DEBT_MAX_MS || self.recent.len() >= RECORDS_MAX) {
            return self.resting(now);
        }

        debug_assert!(self.recent.iter().all(|pause| pause.id != request.id), "a cut must have only one pause");
        self.recent.push(Pause {
            id: request.id,
            point: group.point,
            until_ms: now.0.saturating_add(millis(request.duration)),
            resumed: false,
            is_limited,
            prepared,
        });
        CutAnswer::Paused(group)
    }

    /// Ends a pause. If it has lasted until now, returns the verdicts on the transactions `ids`.
    fn resume(
        &mut self,
        writer: &EntryWriter<'_>,
        transactions: &Transactions,
        id: CutId,
        ids: &[TransactionId],
    ) -> Result<CutAnswer, StorageError> {
        let now = writer.moment.time;
        self.update_debt(now);

        // A duplicate can give no verdicts, because transactions may have committed since the first `Resume`.
        let Some(pause) = self.find(id).filter(|pause| pause.is_active(now) || (pause.resumed && ids.is_empty()))
        else {
            return Ok(CutAnswer::Lapsed);
        };
        debug_assert!(ids.is_empty() || pause.is_active(now), "verdicts are valid only during the pause");
        let verdicts = ids.iter().map(|id| transactions.cut_verdict(writer.store, *id, now));
        let verdicts = verdicts.collect::<Result<_, _>>()?;
        pause.resumed = true;
        Ok(CutAnswer::Resumed { since: pause.point.position, verdicts })
    }

    /// Makes a pause expire if its cut ends without a `Resume`.
    fn end(&mut self, now: ReplicatedTime, id: CutId) -> CutAnswer {
        self.update_debt(now);
        if let Some(pause) = self.find(id) {
            pause.until_ms = 0;
        }
        CutAnswer::Done
    }

    fn find(&mut self, id: CutId) -> Option<&mut Pause> {
        self.recent.iter_mut().find(|pause| pause.id == id)
    }
}

fn is_long_in_doubt(prepared: &PreparedTransaction, now: ReplicatedTime) -> bool {
    now.0.saturating_sub(prepared.at_ms) >= LONG_IN_DOUBT_MS
}

/// Returns the transactions with intents in a scope.
fn writers_in<'a>(
    transactions: &'a Transactions,
    scope: &'a CutScope,
    now: ReplicatedTime,
) -> impl Iterator<Item = (TransactionId, &'a PreparedTransaction)> {
    let prepared = transactions.prepared().map(|(id, prepared)| (id, prepared.as_ref()));
    prepared.filter(move |(_, prepared)| match scope {
        CutScope::Range(range) => prepared.exclusive.iter().any(|key| range.contains(key)),
        CutScope::Settled => !prepared.exclusive.is_empty() && !is_long_in_doubt(prepared, now),
    })
}

/// Returns the state of the group at this entry. Intents matter only to a cut that reads the group.
fn describe(
    writer: &EntryWriter<'_>,
    transactions: &Transactions,
    request: &CutPause,
    scope: &CutScope,
) -> Box<PausedGroup> {
    let is_read = !request.readers.is_empty();
    let with_intents = writers_in(transactions, scope, writer.moment.time).filter(|_| is_read);
    let prepared = with_intents.map(|(id, prepared)| CutTransaction {
        id,
        fingerprint: prepared.fingerprint,
        home: prepared.home,
        version: prepared.version,
    });
    Box::new(PausedGroup {
        point: CutPoint { position: writer.moment.position(), time: writer.moment.time },
        slots: writer.ownership.served_slots().map(|slots| slots.len() as u32),
        prepared: prepared.collect(),
        plans: transactions.home_plans(),
    })
}
