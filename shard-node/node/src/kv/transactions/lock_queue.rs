//! The primary's queue of requests that wait for locks. It decides in which order the primary proposes them again.
//!
//! The locks themselves are replicated state. This queue is in memory, and only prevents starvation. `lock_waits` moves
//! requests in and out of it, and gives the reasons for the rules.
//!
//! | term | meaning |
//! | --- | --- |
//! | holder | the transaction for which a request waits |
//! | rank | the age of a transaction. A smaller rank is older |
//! | claim | the locks that a waiting prepare wants. Plain writes and one-group transactions take no locks |
//! | precedence | the right of a request that has waited long: younger prepares must not take its keys |
//! | rival | a waiting request that a younger prepare must not overtake, because of its claim or precedence |
//! | woken | a prepare that has left the queue for the log. Others can already wait for it as their holder |
//!
//! Most prepares follow wait-die: they wait only for younger holders, and *give way* to a rival by aborting. Some
//! cannot cause a deadlock, so they wait for any holder and queue behind a rival ([`waits_for_any_holder`]).

use crate::event::RequestId;
use crate::kv::state_machine::{Command, LockKeys, Rank, waits_for_any_holder};
use crate::timers::PREPARE_PRECEDENCE_AFTER;
use bytes::Bytes;
use fulcrum_types::{KeyRange, Mono, PrepareRequest, TransactionId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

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

/// Returns the values of the keys in a range of a transaction.
fn values_in_range<'a, T>(map: &'a BTreeMap<Bytes, T>, range: &KeyRange) -> impl Iterator<Item = &'a T> + use<'a, T> {
    map.range::<Bytes, _>(range.bounds()).map(|(_, value)| value)
}

/// Whether a range contains one of the keys, which must be sorted.
fn contains_any(range: &KeyRange, sorted: &[Bytes]) -> bool {
    sorted.get(sorted.partition_point(|key| *key < range.start)).is_some_and(|key| range.contains(key))
}

/// Removes a member from the set under `key`, and the set if it is empty then.
fn remove_from_set<K: Ord, V: Ord>(sets: &mut BTreeMap<K, BTreeSet<V>>, key: &K, member: &V) {
    let Some(set) = sets.get_mut(key) else { return };
    set.remove(member);
    if set.is_empty() {
        sets.remove(key);
    }
}

/// The rank of a waiting prepare and the keys that it needs to lock.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) rank: Rank,
    pub(super) keys: LockKeys,
    /// Whether the prepare also waits for older holders, instead of following wait-die.
    pub(super) waits_for_any: bool,
    is_read_locks: bool,
}

impl Claim {
    pub(super) fn of(request: &PrepareRequest) -> Self {
        Self {
            rank: Rank { priority: request.priority, id: request.id },
            keys: LockKeys::of(&request.part),
            waits_for_any: waits_for_any_holder(request),
            is_read_locks: request.purpose.is_read_locks(),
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

/// Like [`Precedence`], for the ranges that a request reads. It holds back new prepares that write in them.
#[derive(Debug)]
struct RangePrecedence {
    ranges: Vec<KeyRange>,
    oldest: Rank,
}

/// A waiting request that a younger prepare must not overtake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rival {
    rank: Rank,
    request: RequestId,
}

/// A request that waits for a lock.
#[derive(Debug)]
pub(crate) struct LockWaiter {
    /// The command to propose again.
    pub(super) command: Bytes,
    pub(super) arrived: Mono,
    /// When the request began to wait.
    pub(super) since: Mono,
    /// When the request stops waiting.
    pub(super) until: Mono,
    /// The transaction that the request waits for.
    pub(crate) holder: TransactionId,
    /// `Some` for a prepare. `None` for other requests, which hold no locks while they wait.
    pub(super) claim: Option<Claim>,
    /// The keys on which this request has precedence over new prepares.
    pub(super) precedence: LockKeys,
}

impl LockWaiter {
    /// Gives a prepare precedence if it has waited long. Read locks get it at once, because their reader is starving.
    pub(super) fn update_precedence(&mut self, now: Mono) {
        let Some(claim) = &self.claim else { return };
        if claim.is_read_locks || now.since(self.arrived) >= PREPARE_PRECEDENCE_AFTER {
            self.precedence = claim.keys.clone();
        }
    }
}

/// The requests of a replica that wait for locks.
#[derive(Debug, Default)]
pub(crate) struct LockQueue {
    /// The waiting requests. All other fields except `woken` are indexes of this map.
    waiters: BTreeMap<RequestId, LockWaiter>,
    /// The waiters by the transaction that they wait for.
    by_holder: BTreeMap<TransactionId, BTreeSet<RequestId>>,
    deadlines: BTreeSet<(Mono, RequestId)>,
    /// Keys that waiting prepares want to lock exclusively.
    claimed: BTreeMap<Bytes, BTreeSet<Rival>>,
    /// Keys on which a waiting request has precedence over new prepares.
    precedences: BTreeMap<Bytes, BTreeMap<RequestId, Precedence>>,
    range_precedences: BTreeMap<RequestId, RangePrecedence>,
    /// Prepares that have left this queue to be proposed again and are not applied yet.
    woken: BTreeMap<TransactionId, RequestId>,
}

impl LockQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.woken.is_empty()
    }

    /// The older transaction to which a new prepare must give way, if any.
    pub(super) fn gives_way_to(&self, request: &PrepareRequest) -> Option<TransactionId> {
        if self.claimed.is_empty() && self.precedences.is_empty() && self.range_precedences.is_empty() {
            return None;
        }
        self.older_rival(&Claim::of(request)).map(|rival| rival.rank.id)
    }

    /// For a prepare that queues instead of giving way: the transaction for which the request ahead of it waits.
    pub(super) fn queued_behind(&self, claim: &Claim) -> Option<TransactionId> {
        let ahead = self.older_rival(claim)?;
        let holder = self.waiters.get(&ahead.request)?.holder;
        if holder == claim.rank.id { None } else { Some(holder) }
    }

    /// The oldest waiting request that a prepare must not overtake.
    fn older_rival(&self, claim: &Claim) -> Option<Rival> {
        let rivals = [
            self.oldest_writer(claim),
            self.oldest_key_precedence(&claim.keys),
            self.oldest_range_precedence(&claim.keys),
        ];
        let oldest = rivals.into_iter().flatten().min()?;

        // A request that waits for the transaction's own read locks has the same priority, and is no rival.
        (oldest.rank.priority < claim.rank.priority).then_some(oldest)
    }

    /// The oldest waiting prepare that wants to write what `claim` reads. If `claim` waits for any holder, the keys
    /// that it writes count too.
    fn oldest_writer(&self, claim: &Claim) -> Option<Rival> {
        let written: &[Bytes] = if claim.waits_for_any { &claim.keys.exclusive } else { &[] };
        let on_keys = claim.keys.shared.iter().chain(written).filter_map(|key| self.claimed.get(key));
        let in_ranges = claim.keys.ranges.iter().flat_map(|range| values_in_range(&self.claimed, range));
        on_keys.chain(in_ranges).filter_map(BTreeSet::first).min().copied()
    }

    /// The oldest request whose precedence on a key conflicts with `keys`.
    fn oldest_key_precedence(&self, keys: &LockKeys) -> Option<Rival> {
        // Reads conflict only with requests that write.
        let on_read_keys = keys.shared.iter().filter_map(|key| self.precedences.get(key));
        let in_ranges = keys.ranges.iter().flat_map(|range| values_in_range(&self.precedences, range));
        let against_reads = on_read_keys.chain(in_ranges).flatten().filter(|(_, precedence)| precedence.exclusive);

        let against_writes = keys.exclusive.iter().filter_map(|key| self.precedences.get(key)).flatten();
        against_reads
            .chain(against_writes)
            .map(|(id, precedence)| Rival { rank: precedence.oldest, request: *id })
            .min()
    }

    /// The oldest request with precedence in a range that `keys` write to.
    fn oldest_range_precedence(&self, keys: &LockKeys) -> Option<Rival> {
        self.range_precedences
            .iter()
            .filter(|(_, precedence)| precedence.ranges.iter().any(|range| contains_any(range, &keys.exclusive)))
            .map(|(id, precedence)| Rival { rank: precedence.oldest, request: *id })
            .min()
    }

    /// Queues a plain write or one-group transaction. From now on, it has precedence over new prepares on `keys`.
    pub(super) fn insert_with_precedence(
        &mut self,
        id: RequestId,
        mut waiter: LockWaiter,
        keys: LockKeys,
        oldest: Rank,
    ) {
        waiter.holder = oldest.id;
        self.add_precedence(id, &keys, oldest);
        waiter.precedence = keys;
        self.insert(id, waiter);
    }

    /// Gives a request precedence on its keys and ranges, over prepares that are younger than `oldest`.
    fn add_precedence(&mut self, id: RequestId, keys: &LockKeys, oldest: Rank) {
        for (keys, exclusive) in [(&keys.exclusive, true), (&keys.shared, false)] {
            for key in keys {
                let precedences = self.precedences.entry(key.clone()).or_default();
                precedences.insert(id, Precedence { exclusive, oldest });
            }
        }
        if !keys.ranges.is_empty() {
            self.range_precedences.insert(id, RangePrecedence { ranges: keys.ranges.clone(), oldest });
        }
    }

    fn remove_precedence(&mut self, id: RequestId, keys: &LockKeys) {
        self.range_precedences.remove(&id);
        for key in keys.exclusive.iter().chain(&keys.shared) {
            if let Some(precedences) = self.precedences.get_mut(key) {
                precedences.remove(&id);
                if precedences.is_empty() {
                    self.precedences.remove(key);
                }
            }
        }
    }

    /// Adds a request to the queue and to all its indexes.
    pub(super) fn insert(&mut self, id: RequestId, waiter: LockWaiter) {
        self.by_holder.entry(waiter.holder).or_default().insert(id);
        self.deadlines.insert((waiter.until, id));
        if let Some(claim) = &waiter.claim {
            self.add_precedence(id, &waiter.precedence, claim.rank);
            for key in &claim.keys.exclusive {
                self.claimed.entry(key.clone()).or_default().insert(Rival { rank: claim.rank, request: id });
            }
        }
        self.waiters.insert(id, waiter);
    }

    /// Removes a request from the queue and from all its indexes.
    pub(crate) fn take(&mut self, id: RequestId) -> Option<LockWaiter> {
        let waiter = self.waiters.remove(&id)?;
        self.deadlines.remove(&(waiter.until, id));
        remove_from_set(&mut self.by_holder, &waiter.holder, &id);
        if let Some(claim) = &waiter.claim {
            for key in &claim.keys.exclusive {
                remove_from_set(&mut self.claimed, key, &Rival { rank: claim.rank, request: id });
            }
        }

        self.remove_precedence(id, &waiter.precedence);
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
    /// them. `blocker_of` names another holder for which a prepare must wait. Such a prepare stays in the queue,
    /// because new prepares would take its other keys while it is in the log.
    pub(super) fn wake(
        &mut self,
        now: Mono,
        holder: TransactionId,
        blocker_of: impl Fn(&Claim) -> Option<TransactionId>,
    ) -> Vec<(RequestId, LockWaiter)> {
        let mut woken = Vec::new();
        let mut granted = GrantedLocks::default();
        for (id, mut waiter) in self.take_waiters_of(holder) {
            let Some(claim) = &waiter.claim else {
                woken.push((id, waiter));
                continue;
            };

            // A prepare can still be blocked by an earlier one of this batch, by a holder, or by an older waiter.
            let mut blocker = granted.rival_of(claim).or_else(|| blocker_of(claim));
            if blocker.is_none() && claim.waits_for_any {
                blocker = self.queued_behind(claim);
            }

            if let Some(blocker) = blocker {
                waiter.holder = blocker;
                waiter.update_precedence(now);
                self.insert(id, waiter);
            } else {
                granted.add(claim);
                self.woken.insert(claim.rank.id, id);
                woken.push((id, waiter));
            }
        }
        woken
    }

    /// Removes the requests that wait for `holder`, and returns them in [`WakeOrder`].
    fn take_waiters_of(&mut self, holder: TransactionId) -> Vec<(RequestId, LockWaiter)> {
        let mut waiters = Vec::new();
        for id in self.by_holder.get(&holder).cloned().unwrap_or_default() {
            if let Some(waiter) = self.take(id) {
                waiters.push((id, waiter));
            }
        }
        waiters.sort_by_key(|(id, waiter)| WakeOrder::of(*id, waiter));
        waiters
    }

    /// Whether any prepare has left this queue to be proposed again and is not applied yet.
    pub(super) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Records that the prepare of `transaction` was applied. Returns whether that prepare had waited in this queue and
    /// was then proposed again.
    pub(super) fn remove_woken_transaction(&mut self, transaction: TransactionId) -> bool {
        self.woken.remove(&transaction).is_some()
    }

    /// Records that a request will not enter the log. If the request is a prepare that left this queue to be proposed
    /// again, returns its transaction id.
    pub(super) fn remove_woken_request(&mut self, id: RequestId) -> Option<TransactionId> {
        let (transaction, _) = self.woken.iter().find(|(_, request)| **request == id)?;
        let transaction = *transaction;
        self.woken.remove(&transaction);
        Some(transaction)
    }

    /// Returns the transactions that block waiting requests, except those whose own prepare was proposed again and is
    /// not applied yet.
    pub(super) fn holders(&self) -> impl Iterator<Item = TransactionId> {
        self.by_holder.keys().copied().filter(|holder| !self.woken.contains_key(holder))
    }
}

/// The order in which the waiters of one holder wake.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum WakeOrder {
    /// Plain writes and one-group transactions, in order of arrival.
    Writer(RequestId),
    /// Prepares that follow wait-die, youngest first.
    WaitDie(Reverse<Rival>),
    /// Prepares that wait for any holder, oldest first.
    Queueing(Rival),
}

impl WakeOrder {
    fn of(request: RequestId, waiter: &LockWaiter) -> Self {
        match &waiter.claim {
            None => Self::Writer(request),
            Some(claim) if claim.waits_for_any => Self::Queueing(Rival { rank: claim.rank, request }),
            Some(claim) => Self::WaitDie(Reverse(Rival { rank: claim.rank, request })),
        }
    }
}

/// The locks that a batch of prepares will take when they are proposed again after waiting.
#[derive(Default)]
struct GrantedLocks {
    exclusive: BTreeMap<Bytes, TransactionId>,
    shared: BTreeMap<Bytes, TransactionId>,
    ranges: Vec<(KeyRange, TransactionId)>,
}

impl GrantedLocks {
    /// Returns a transaction that has locks in conflict with this claim.
    fn rival_of(&self, claim: &Claim) -> Option<TransactionId> {
        let LockKeys { exclusive, shared, ranges } = &claim.keys;
        let on_written_keys =
            exclusive.iter().flat_map(|key| [self.exclusive.get(key), self.shared.get(key)]).flatten();
        let on_read_keys = shared.iter().filter_map(|key| self.exclusive.get(key));
        let in_read_ranges = ranges.iter().flat_map(|range| values_in_range(&self.exclusive, range));
        let range_holders = self.ranges.iter().filter(|(range, _)| contains_any(range, exclusive)).map(|(_, id)| id);

        // A duplicate of a prepare does not conflict with the original. The transaction gets its locks once, and both
        // requests are answered.
        let holders = on_written_keys.chain(on_read_keys).chain(in_read_ranges).chain(range_holders);
        holders.copied().find(|holder| *holder != claim.rank.id)
    }

    fn add(&mut self, claim: &Claim) {
        let id = claim.rank.id;
        let LockKeys { exclusive, shared, ranges } = &claim.keys;
        self.ranges.extend(ranges.iter().map(|range| (range.clone(), id)));
        self.exclusive.extend(exclusive.iter().map(|key| (key.clone(), id)));
        self.shared.extend(shared.iter().map(|key| (key.clone(), id)));
    }
}
