//! The primary's queue of requests that wait for locks. The queue decides the order in which the primary proposes these
//! requests again. See `lock_waits` for the rules.

use crate::event::RequestId;
use crate::kv::state_machine::{Command, LockKeys, waits_for_any_holder};
use bytes::Bytes;
use fulcrum_types::{KeyRange, Mono, PrepareRequest, Priority, TransactionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a prepare waits before it gets precedence over new ones. It exceeds the time of a commit within one zone,
/// where waking in order avoids these aborts.
const PREPARE_PRECEDENCE_AFTER: Duration = Duration::from_millis(50);

/// Orders transactions by age. A smaller rank means an older transaction.
pub(super) type Rank = (Priority, TransactionId);

/// Returns the keys that a plain write or one-group transaction needs. These requests hold no locks while they wait.
pub(super) fn keys_of_writer(command: Command) -> LockKeys {
    match command {
        Command::Transact { request, .. } => LockKeys::of(&request.part),
        command => {
            let mut keys = LockKeys::default();
            for write in command.into_writes() {
                let list = if write.is_renewal() { &mut keys.shared } else { &mut keys.exclusive };
                list.push(write.key);
            }
            keys
        }
    }
}

/// Returns the values of the keys in a range of a transaction. Such a range has an end, which is not below its start.
fn within<'a, T>(map: &'a BTreeMap<Bytes, T>, range: &KeyRange) -> impl Iterator<Item = &'a T> + use<'a, T> {
    map.range::<Bytes, _>(&range.start..&range.end).map(|(_, value)| value)
}

/// Whether a range contains one of the keys, which must be sorted.
fn contains_any(range: &KeyRange, sorted: &[Bytes]) -> bool {
    sorted.get(sorted.partition_point(|key| *key < range.start)).is_some_and(|key| range.contains(key))
}

/// The rank of a waiting prepare and the keys that it needs to lock.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) rank: Rank,
    pub(super) keys: LockKeys,
    /// See [`waits_for_any_holder`].
    pub(super) waits_for_any: bool,
}

impl Claim {
    pub(super) fn of(request: &PrepareRequest) -> Self {
        Self {
            rank: (request.priority, request.id),
            keys: LockKeys::of(&request.part),
            waits_for_any: waits_for_any_holder(request),
        }
    }
}

/// Records that a request has waited long for a key. A new prepare that conflicts with it on the key must give way, if
/// the prepare is younger than `oldest`.
#[derive(Clone, Copy, Debug)]
struct Precedence {
    /// The request wants to lock the key exclusively.
    exclusive: bool,
    /// The oldest transaction that blocks the request. For a waiting prepare, its own transaction.
    oldest: Rank,
}

/// A request that waits for a lock.
#[derive(Debug)]
pub(super) struct LockWaiter {
    /// The command to propose again.
    pub(super) command: Bytes,
    pub(super) arrived: Mono,
    /// When the request began to wait.
    pub(super) since: Mono,
    /// When the request stops waiting.
    pub(super) until: Mono,
    /// The transaction that the request waits for.
    pub(super) by: TransactionId,
    /// `Some` for a prepare. `None` for other requests, which hold no locks while they wait.
    pub(super) claim: Option<Claim>,
    /// The keys on which this request has precedence over new prepares.
    pub(super) precedence: LockKeys,
}

impl LockWaiter {
    /// Gives a prepare precedence if it has waited long. Read locks get it at once, because their reader is starving.
    pub(super) fn update_precedence(&mut self, now: Mono) {
        let Some(claim) = &self.claim else { return };
        let only_locks = claim.waits_for_any && claim.keys.exclusive.is_empty();
        if only_locks || now.since(self.arrived) >= PREPARE_PRECEDENCE_AFTER {
            self.precedence = claim.keys.clone();
        }
    }
}

/// The requests of a replica that wait for locks.
#[derive(Debug, Default)]
pub(super) struct LockQueue {
    waiters: BTreeMap<RequestId, LockWaiter>,
    by_holder: BTreeMap<TransactionId, BTreeSet<RequestId>>,
    deadlines: BTreeSet<(Mono, RequestId)>,
    /// Keys that waiting prepares want to lock exclusively.
    claimed: BTreeMap<Bytes, BTreeSet<(Rank, RequestId)>>,
    /// Keys on which a waiting request has precedence over new prepares.
    precedences: BTreeMap<Bytes, BTreeMap<RequestId, Precedence>>,
    /// Ranges in which a waiting request has precedence over new prepares that write. See [`Precedence::oldest`].
    range_precedences: BTreeMap<RequestId, (Vec<KeyRange>, Rank)>,
    /// Prepares that have left this queue to be proposed again and are not applied yet.
    woken: BTreeMap<TransactionId, RequestId>,
}

impl LockQueue {
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.woken.is_empty()
    }

    /// The transaction that a request waits for.
    pub(super) fn blocked_by(&self, id: RequestId) -> Option<TransactionId> {
        self.waiters.get(&id).map(|waiter| waiter.by)
    }

    /// The older transaction to which a new prepare must give way, if any.
    pub(super) fn gives_way_to(&self, request: &PrepareRequest) -> Option<TransactionId> {
        if self.claimed.is_empty() && self.precedences.is_empty() && self.range_precedences.is_empty() {
            return None;
        }
        self.older_rival(&Claim::of(request)).map(|((_, transaction), _)| transaction)
    }

    /// For a prepare that queues instead of giving way: the transaction for which the request ahead of it waits.
    pub(super) fn queued_behind(&self, claim: &Claim) -> Option<TransactionId> {
        let (_, ahead) = self.older_rival(claim)?;
        self.blocked_by(ahead).filter(|by| *by != claim.rank.1)
    }

    /// The oldest waiting request that a prepare must not overtake.
    fn older_rival(&self, claim: &Claim) -> Option<(Rank, RequestId)> {
        let oldest_claim = |key: &Bytes| self.claimed.get(key)?.first().copied();
        let queued: &[Bytes] = if claim.waits_for_any { &claim.keys.exclusive } else { &[] };
        let claims = claim.keys.shared.iter().chain(queued).filter_map(oldest_claim);
        let claimed_in_ranges = claim.keys.ranges.iter().flat_map(|range| within(&self.claimed, range));
        let claims = claims.chain(claimed_in_ranges.filter_map(|ranks| ranks.first().copied()));
        let precedences = |key: &Bytes| self.precedences.get(key).into_iter().flatten();
        let of_shared = claim.keys.shared.iter().flat_map(precedences);
        let in_ranges = claim.keys.ranges.iter().flat_map(|range| within(&self.precedences, range));
        let of_shared = of_shared.chain(in_ranges.flatten()).filter(|(_, precedence)| precedence.exclusive);
        let of_exclusive = claim.keys.exclusive.iter().flat_map(precedences);
        let holders = of_shared.chain(of_exclusive).map(|(id, precedence)| (precedence.oldest, *id));
        let is_written = |range: &KeyRange| contains_any(range, &claim.keys.exclusive);
        let of_ranges = self.range_precedences.iter().filter(|(_, (ranges, _))| ranges.iter().any(is_written));
        let rival = claims.chain(holders).chain(of_ranges.map(|(id, (_, oldest))| (*oldest, *id))).min();
        // A request that waits for the transaction's own read locks has the same priority, and is no rival.
        rival.filter(|((priority, _), _)| *priority < claim.rank.0)
    }

    /// Queues a plain write or one-group transaction. From now on, it has precedence over new prepares on `keys`.
    pub(super) fn insert_with_precedence(
        &mut self,
        id: RequestId,
        mut waiter: LockWaiter,
        keys: LockKeys,
        oldest: Rank,
    ) {
        waiter.by = oldest.1;
        self.add_precedence(id, &keys, oldest);
        waiter.precedence = keys;
        self.insert(id, waiter);
    }

    fn add_precedence(&mut self, id: RequestId, keys: &LockKeys, oldest: Rank) {
        for (keys, exclusive) in [(&keys.exclusive, true), (&keys.shared, false)] {
            for key in keys {
                let precedences = self.precedences.entry(key.clone()).or_default();
                precedences.insert(id, Precedence { exclusive, oldest });
            }
        }
        if !keys.ranges.is_empty() {
            self.range_precedences.insert(id, (keys.ranges.clone(), oldest));
        }
    }

    pub(super) fn insert(&mut self, id: RequestId, waiter: LockWaiter) {
        self.by_holder.entry(waiter.by).or_default().insert(id);
        self.deadlines.insert((waiter.until, id));
        if let Some(claim) = &waiter.claim {
            self.add_precedence(id, &waiter.precedence, claim.rank);
            for key in &claim.keys.exclusive {
                self.claimed.entry(key.clone()).or_default().insert((claim.rank, id));
            }
        }
        self.waiters.insert(id, waiter);
    }

    pub(super) fn take(&mut self, id: RequestId) -> Option<LockWaiter> {
        let waiter = self.waiters.remove(&id)?;
        self.deadlines.remove(&(waiter.until, id));
        self.range_precedences.remove(&id);
        if let Some(others) = self.by_holder.get_mut(&waiter.by) {
            others.remove(&id);
            if others.is_empty() {
                self.by_holder.remove(&waiter.by);
            }
        }
        if let Some(claim) = &waiter.claim {
            for key in &claim.keys.exclusive {
                if let Some(ranks) = self.claimed.get_mut(key) {
                    ranks.remove(&(claim.rank, id));
                    if ranks.is_empty() {
                        self.claimed.remove(key);
                    }
                }
            }
        }
        for key in waiter.precedence.exclusive.iter().chain(&waiter.precedence.shared) {
            if let Some(precedences) = self.precedences.get_mut(key) {
                precedences.remove(&id);
                if precedences.is_empty() {
                    self.precedences.remove(key);
                }
            }
        }
        Some(waiter)
    }

    pub(super) fn take_all(&mut self) -> Vec<RequestId> {
        let waiters = std::mem::take(self).waiters;
        waiters.into_keys().collect()
    }

    /// Removes one request if its lock wait has timed out.
    pub(super) fn take_overdue(&mut self, now: Mono) -> Option<(RequestId, LockWaiter)> {
        let (_, id) = *self.deadlines.first().filter(|(until, _)| *until <= now)?;
        self.take(id).map(|waiter| (id, waiter))
    }

    /// Removes and returns the waiters to propose again after `holder` has released its locks or failed to acquire
    /// them. `blocker_of` names another holder for which a prepare must wait. Such a prepare stays in the queue, because
    /// new prepares would take its other keys while it is in the log.
    pub(super) fn wake(
        &mut self,
        now: Mono,
        holder: TransactionId,
        blocker_of: impl Fn(&Claim) -> Option<TransactionId>,
    ) -> Vec<(RequestId, LockWaiter)> {
        let Some(ids) = self.by_holder.get(&holder).cloned() else {
            return Vec::new();
        };
        let mut woken = Vec::new();
        let mut prepares = Vec::new();
        let mut by_age = Vec::new();
        for id in ids {
            let Some(waiter) = self.take(id) else { continue };
            match &waiter.claim {
                None => woken.push((id, waiter)),
                Some(claim) if claim.waits_for_any => by_age.push((claim.rank, id, waiter)),
                Some(claim) => prepares.push((claim.rank, id, waiter)),
            }
        }
        prepares.sort_by_key(|(rank, id, _)| std::cmp::Reverse((*rank, *id)));
        by_age.sort_by_key(|(rank, id, _)| (*rank, *id));
        let mut granted = Granted::default();
        for (rank, id, mut waiter) in prepares.into_iter().chain(by_age) {
            let ahead = |claim: &Claim| if claim.waits_for_any { self.queued_behind(claim) } else { None };
            let rival_of =
                |claim: &Claim| granted.rival_of(claim).or_else(|| blocker_of(claim)).or_else(|| ahead(claim));
            match waiter.claim.as_ref().and_then(rival_of) {
                Some(rival) => {
                    waiter.by = rival;
                    waiter.update_precedence(now);
                    self.insert(id, waiter);
                }
                None => {
                    waiter.claim.iter().for_each(|claim| granted.add(claim));
                    self.woken.insert(rank.1, id);
                    woken.push((id, waiter));
                }
            }
        }
        woken
    }

    /// Whether any prepare has left this queue to be proposed again and is not applied yet.
    pub(super) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Records that the prepare of `transaction` was applied. Returns whether that prepare had waited in this queue and
    /// was then proposed again.
    pub(super) fn woken_applied(&mut self, transaction: TransactionId) -> bool {
        self.woken.remove(&transaction).is_some()
    }

    /// Records that a request will not enter the log. If the request is a prepare that left this queue to be proposed
    /// again, returns its transaction id.
    pub(super) fn woken_lost(&mut self, id: RequestId) -> Option<TransactionId> {
        let (transaction, _) = self.woken.iter().find(|(_, request)| **request == id)?;
        let transaction = *transaction;
        self.woken.remove(&transaction);
        Some(transaction)
    }

    /// Returns the transactions that block waiting requests. The flag is true if the blocking transaction's own prepare
    /// was proposed again and is not applied yet.
    #[cfg(debug_assertions)]
    pub(super) fn waited_for(&self) -> impl Iterator<Item = (TransactionId, bool)> {
        let holders = self.by_holder.keys().copied();
        holders.map(move |holder| (holder, self.woken.contains_key(&holder)))
    }
}

/// The locks that a batch of prepares will take when they are proposed again after waiting.
#[derive(Default)]
struct Granted {
    exclusive: BTreeMap<Bytes, TransactionId>,
    shared: BTreeMap<Bytes, TransactionId>,
    ranges: Vec<(KeyRange, TransactionId)>,
}

impl Granted {
    /// Returns a transaction that has locks in conflict with this claim.
    fn rival_of(&self, claim: &Claim) -> Option<TransactionId> {
        // A duplicate of a prepare does not conflict with the original. The transaction gets its locks once, and both
        // requests are answered.
        let another = |id: &TransactionId| *id != claim.rank.1;
        let written = |key: &Bytes| self.exclusive.get(key).copied().filter(another);
        let read = |key: &Bytes| self.shared.get(key).copied().filter(another);
        let mut exclusive = claim.keys.exclusive.iter();
        let rival = exclusive.find_map(|key| written(key).or_else(|| read(key)));
        let written_in = |range: &KeyRange| within(&self.exclusive, range).copied().find(another);
        let locked = self.ranges.iter().filter(|(range, _)| contains_any(range, &claim.keys.exclusive));
        rival
            .or_else(|| claim.keys.shared.iter().find_map(written))
            .or_else(|| claim.keys.ranges.iter().find_map(written_in))
            .or_else(|| locked.map(|(_, id)| *id).find(another))
    }

    fn add(&mut self, claim: &Claim) {
        let id = claim.rank.1;
        let LockKeys { exclusive, shared, ranges } = &claim.keys;
        self.ranges.extend(ranges.iter().map(|range| (range.clone(), id)));
        self.exclusive.extend(exclusive.iter().map(|key| (key.clone(), id)));
        self.shared.extend(shared.iter().map(|key| (key.clone(), id)));
    }
}
