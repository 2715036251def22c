//! The ledger of a run: all writes, and the rules that each read must follow. It uses no dots or replica clocks.
//!
//! Each attempt of a write has a value of its own, so a read shows exactly which writes it contains. Increment number
//! `i` of a key adds `(-2)^i`, so the value of a counter shows that too.
//!
//! A read *reflects* a write if it returns the write, or if another write explains the absence. The other write must
//! have been entitled to replace the first, and must be returned, a delete, or expired. A read must reflect:
//! - the writes that its session has written or read, at the level `session`
//! - the writes that were acknowledged before it began, if both quorums add up to more than N
//! - the writes that were acknowledged before its staleness bound
//!
//! A read must not return a value that one of these writes, or one of its own values, has replaced. All attempts of a
//! request are one write: a client that has seen one attempt replaces them all, and a late attempt replaces nothing.
//!
//! **Lost writes.** An acknowledged write may be lost only if both of the following happened after the write began.
//! Every replica that acknowledged it lost its data. W replicas of its group were without their data at the same time.
//! A replica is without its data from the loss of its disk until it is ready again. A removed replica has lost its
//! data too. A write that was never acknowledged may be lost with any one replica. If W replicas were without
//! their data, the values that a lost write has replaced may stay replaced.

use crate::environment::time::{MS, Time};
use crate::plan::{Plan, Profile};
use bytes::Bytes;
use fulcrum_types::{Conflicts, GroupId, NodeId, Sibling};
use std::collections::BTreeSet;

/// A set of the writes of one key. Bit `i` is the write with the number `i`.
pub type Writes = u128;

/// A violated property, and the reason.
pub type Violation = (&'static str, String);

/// The bits of the negative powers of -2.
const ODD_BITS: u64 = 0xaaaa_aaaa_aaaa_aaaa;

/// What a write does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Sets a value, which may have a time to live.
    Put(Option<Time>),
    /// Adds to a counter.
    Increment,
    /// Deletes values.
    Delete,
}

/// The writes that a write replaces, or that a causal context lets it replace.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replaced {
    /// These writes must disappear.
    pub surely: Writes,
    /// The client has seen these writes themselves, so all their attempts must disappear.
    pub seen: Writes,
    /// These writes may disappear. They include the other attempts of repeated writes.
    pub possibly: Writes,
}

/// The acknowledgement of a write.
#[derive(Clone, Debug)]
pub struct Acknowledgement {
    /// When the client received it.
    pub at: Time,
    /// The replicas that the receipt names.
    pub by: Vec<NodeId>,
    /// The write quorum of the request.
    pub quorum: u32,
}

/// One attempt of a write.
#[derive(Clone, Debug)]
struct WriteAttempt {
    kind: Kind,
    began: Time,
    replaces: Replaced,
    /// All attempts of the same request, including this one.
    attempts: Writes,
    acknowledged: Option<Acknowledgement>,
}

/// A key and its writes.
#[derive(Clone, Debug)]
pub struct KeyHistory {
    /// The key.
    pub name: Bytes,
    /// Its group.
    pub group: GroupId,
    writes: Vec<WriteAttempt>,
    /// Writes that were answered with an error that says "not applied".
    rejected: Writes,
    /// Writes that a read has returned.
    returned: Writes,
}

/// A replica has lost its data.
#[derive(Clone, Copy, Debug)]
pub struct Loss {
    /// When it happened.
    pub at: Time,
    /// The group.
    pub group: GroupId,
    /// The node of the replica.
    pub node: NodeId,
    /// Whether at least W replicas of the group are now without their data.
    pub exceeds_quorum: bool,
}

/// What a session knows about one key.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionView {
    /// The writes that the session has written or read.
    pub seen: Writes,
    /// The writes among these that a later read of the session no longer returned.
    pub gone: Writes,
}

/// The guarantees of one read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Guarantees {
    /// When the client sent the read.
    pub began: Time,
    /// The number of replicas that had to answer.
    pub quorum: u32,
    /// The staleness bound of the receipt.
    pub staleness: Option<Time>,
    /// The session when the read began. Empty at levels other than `session`.
    pub session: SessionView,
    /// Whether all replicas are equal, so that the read must reflect every acknowledged write.
    pub is_final: bool,
}

/// All writes of a run.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The keys of all groups.
    pub keys: Vec<KeyHistory>,
    /// All losses of data so far.
    pub losses: Vec<Loss>,
    /// The largest error that any wall clock has had so far.
    pub wall_error: Time,
    /// When a node last crashed.
    pub last_crash: Time,
    conflicts: Conflicts,
    replication_factor: u32,
    /// Whether any two write quorums overlap.
    writes_overlap: bool,
}

/// Returns the numbers of the writes in a set, in ascending order.
fn numbers(mut writes: Writes) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let number = (writes != 0).then(|| writes.trailing_zeros() as usize);
        writes &= writes.wrapping_sub(1);
        number
    })
}

/// Returns the amount of the increment with this number.
#[must_use]
pub fn amount_of(number: usize) -> i64 {
    (-2i64).pow(number as u32)
}

/// Returns the increments whose amounts add up to `value`.
#[must_use]
pub fn increments_in(value: i64) -> Writes {
    ((value as u64).wrapping_add(ODD_BITS) ^ ODD_BITS).into()
}

/// Returns the value of the put with this number.
#[must_use]
pub fn value_of(key: usize, number: usize) -> Bytes {
    Bytes::from(format!("{key}.{number}"))
}

impl KeyHistory {
    /// Returns the writes that match a predicate.
    fn select(&self, is_selected: impl Fn(&WriteAttempt) -> bool) -> Writes {
        let selected = self.writes.iter().enumerate().filter(|(_, write)| is_selected(write));
        selected.fold(0, |all, (number, _)| all | 1 << number)
    }

    /// Returns the union of the sets that `part` returns for each of `writes`.
    fn union(&self, writes: Writes, part: impl Fn(&WriteAttempt) -> Writes) -> Writes {
        numbers(writes).fold(0, |all, number| all | part(&self.writes[number]))
    }

    /// Extends a set by the other attempts of the same requests.
    fn with_attempts(&self, writes: Writes) -> Writes {
        self.union(writes, |write| write.attempts)
    }

    fn describe(&self, number: usize) -> String {
        let name = self.name.escape_ascii();
        let write = &self.writes[number];
        let ended = match &write.acknowledged {
            Some(ack) => format!("acknowledged at {} ms by {:?}", ack.at / MS, ack.by),
            None => "not acknowledged".into(),
        };
        let kind = write.kind;
        let began = write.began / MS;
        format!("write {number} of '{name}' ({kind:?}, sent at {began} ms, {ended})")
    }
}

impl Ledger {
    /// Creates the empty ledger of a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let Some(settings) = &plan.leaderless else {
            return Self::default();
        };
        let keys = plan.groups.iter().flat_map(|group| {
            group.keys.iter().map(|name| KeyHistory {
                name: name.clone(),
                group: group.group,
                writes: Vec::new(),
                rejected: 0,
                returned: 0,
            })
        });

        // A replica extrapolates its peers' wall clocks with its monotonic clock, whose rate must be within the bound.
        let wall_error = match plan.profile {
            Profile::BeyondBound => plan.safety_phase / 1_000_000 * plan.rate_ppm,
            _ => 0,
        };
        Self {
            keys: keys.collect(),
            wall_error,
            conflicts: settings.keyspace.conflicts,
            replication_factor: settings.keyspace.replication_factor,
            writes_overlap: 2 * settings.keyspace.write_quorum > settings.keyspace.replication_factor,
            ..Self::default()
        }
    }

    /// Returns whether the ledger has room for another write of a client. It reserves room for the final checks.
    #[must_use]
    pub fn has_room(&self, key: usize) -> bool {
        let limit = if self.conflicts == Conflicts::Counter { 52 } else { 116 };
        self.writes_of(key) < limit
    }

    /// Returns the number of writes of a key.
    #[must_use]
    pub fn writes_of(&self, key: usize) -> usize {
        self.keys[key].writes.len()
    }

    /// Records a write that a client sends, and returns its number. `repeats` is an earlier attempt of the request.
    pub fn begin(&mut self, key: usize, kind: Kind, began: Time, replaces: Replaced, repeats: Option<usize>) -> usize {
        let writes = &mut self.keys[key].writes;
        let number = writes.len();
        let attempts = repeats.map_or(0, |earlier| writes[earlier].attempts) | 1 << number;
        writes.push(WriteAttempt { kind, began, replaces, attempts, acknowledged: None });
        numbers(attempts).for_each(|attempt| writes[attempt].attempts = attempts);
        number
    }

    /// Records that a write was certainly not applied.
    ///
    /// # Errors
    /// A read has returned the write.
    pub fn reject(&mut self, key: usize, number: usize) -> Result<(), Violation> {
        self.keys[key].rejected |= 1 << number;
        self.check_rejected(key)
    }

    fn check_rejected(&self, key: usize) -> Result<(), Violation> {
        let key = &self.keys[key];
        let Some(number) = numbers(key.rejected & key.returned).next() else {
            return Ok(());
        };
        let reason = format!("a read returned {}, which was rejected", key.describe(number));
        Err(("convergence (rejected write applied)", reason))
    }

    /// Records the acknowledgement of a write that `replica` accepted. Returns what the context of the response covers.
    pub fn acknowledge(&mut self, key: usize, number: usize, replica: NodeId, ack: Acknowledgement) -> Replaced {
        let history = &self.keys[key];
        let write = &history.writes[number];
        let is_only_attempt = write.attempts == 1 << number;

        // These writes replace everything that their replica has stored.
        let replaces_stored = match self.conflicts {
            Conflicts::Siblings => false,
            Conflicts::LastWriterWins => is_only_attempt,
            Conflicts::Counter => write.kind == Kind::Delete && is_only_attempt,
        };
        let stored = history.select(|earlier| {
            let is_stored = |ack: &Acknowledgement| ack.at < write.began && ack.by.contains(&replica);
            replaces_stored
                && earlier.acknowledged.as_ref().is_some_and(is_stored)
                && !self.losses_after(history.group, earlier.began).any(|loss| loss.node == replica)
        });

        let write = &mut self.keys[key].writes[number];
        write.acknowledged = Some(ack);
        write.replaces.surely |= stored;
        Replaced {
            surely: write.replaces.surely | if is_only_attempt { write.attempts } else { 0 },
            seen: if write.kind == Kind::Delete { 0 } else { 1 << number },
            possibly: write.replaces.possibly | write.attempts,
        }
    }

    /// Returns what the context of a read with these values covers.
    #[must_use]
    pub fn context_of(&self, key: usize, values: Writes) -> Replaced {
        let key = &self.keys[key];
        Replaced {
            surely: values | key.union(values, |write| write.replaces.surely),
            seen: values,
            possibly: key.union(values, |write| write.attempts | write.replaces.possibly),
        }
    }

    /// Returns the writes that the values of a response contain.
    ///
    /// # Errors
    /// No client has written such values.
    pub fn writes_in(&self, key: usize, values: &[Sibling]) -> Result<Writes, Violation> {
        let history = &self.keys[key];
        let parse = |sibling: &Sibling| {
            let text = std::str::from_utf8(&sibling.value).ok()?;
            if self.conflicts == Conflicts::Counter {
                return text.parse().ok().map(increments_in);
            }
            Writes::checked_shl(1, text.strip_prefix(&format!("{key}."))?.parse().ok()?)
        };

        let limit = if self.conflicts == Conflicts::Siblings { usize::MAX } else { 1 };
        let all = values
            .iter()
            .try_fold(0, |all, sibling| parse(sibling).filter(|writes| all & writes == 0).map(|writes| all | writes));
        all.filter(|_| values.len() <= limit).ok_or_else(|| {
            let reason = format!("'{}' has the values {values:?}", history.name.escape_ascii());
            ("convergence (value never written)", reason)
        })
    }

    /// Checks the values that a read has returned at the time `now`.
    ///
    /// # Errors
    /// The first rule that the read breaks.
    pub fn check_read(&mut self, key: usize, values: Writes, read: &Guarantees, now: Time) -> Result<(), Violation> {
        self.check_values(key, values, read.is_final)?;

        let history = &self.keys[key];
        self.check_guarantees(history, values, read, now)?;
        self.check_monotonic_reads(history, values, read.session, now)
    }

    /// Checks that a read reflects the writes that each of its guarantees requires.
    fn check_guarantees(
        &self,
        history: &KeyHistory,
        values: Writes,
        read: &Guarantees,
        now: Time,
    ) -> Result<(), Violation> {
        let acknowledged = |counts: &dyn Fn(&Acknowledgement) -> bool| {
            history.select(|write| write.acknowledged.as_ref().is_some_and(counts))
        };
        let overlaps =
            |ack: &Acknowledgement| ack.at < read.began && ack.quorum + read.quorum > self.replication_factor;
        let is_older = |ack: &Acknowledgement| read.staleness.is_some_and(|bound| ack.at + bound < read.began);
        let rules = [
            ("durability", acknowledged(&|_| read.is_final)),
            ("durability (quorum read)", acknowledged(&overlaps)),
            ("staleness", acknowledged(&is_older)),
            ("sessions", read.session.seen),
        ];

        let may_be_lost = history.select(|write| self.may_be_lost(history.group, write));
        for (property, required) in rules {
            self.check_reflects(history, values, required & !may_be_lost, now)
                .map_err(|reason| (property, format!("{reason}; {read:?}")))?;
        }
        Ok(())
    }

    /// Checks that a read returns no value that had already disappeared for its session.
    fn check_monotonic_reads(
        &self,
        history: &KeyHistory,
        values: Writes,
        session: SessionView,
        now: Time,
    ) -> Result<(), Violation> {
        // An expired winner may have hidden the other values from an earlier read.
        if self.conflicts == Conflicts::LastWriterWins && self.expired(history, now) != 0 {
            return Ok(());
        }

        // Replicas disagree on expiry. A lost disk can take the only copy of the write that replaced a value.
        let may_return = history.select(|write| {
            matches!(write.kind, Kind::Put(Some(_))) || self.losses_after(history.group, write.began).next().is_some()
        });
        let Some(number) = numbers(values & session.gone & !may_return).next() else {
            return Ok(());
        };
        let reason = format!("{} had disappeared for a session, and returned", history.describe(number));
        Err(("sessions (monotonic reads)", reason))
    }

    /// Checks the rules that hold for the values of a read at any level.
    fn check_values(&mut self, key: usize, values: Writes, is_final: bool) -> Result<(), Violation> {
        self.keys[key].returned |= values;
        let history = &self.keys[key];
        if let Some(number) = numbers(values & !history.select(|write| write.kind != Kind::Delete)).next() {
            let reason = format!("no client has sent write {number} of '{}'", history.name.escape_ascii());
            return Err(("convergence (value never written)", reason));
        }

        for number in numbers(values) {
            let write = &history.writes[number];
            let repeats = history.select(|other| self.excludes(history.group, write, other, is_final)) & write.attempts;
            let excluded = repeats | write.replaces.surely | history.with_attempts(write.replaces.seen);
            let is_excluded = |other: &usize| repeats & 1 << *other != 0 || !self.is_forgotten(history, write, *other);
            if let Some(other) = numbers(values & !(1 << number) & excluded).find(is_excluded) {
                let one = history.describe(number);
                let other = history.describe(other);
                let reason = format!("a read returned {one} and {other}, which the first repeats or replaces");
                return Err(("convergence (replaced value returned)", reason));
            }
        }
        self.check_rejected(key)
    }

    /// Returns whether `values` has two attempts of a request that a final read must not both contain.
    #[must_use]
    pub fn has_copies(&self, key: usize, values: Writes) -> bool {
        let history = &self.keys[key];
        let mut contained = history.writes.iter().enumerate().filter(|(number, _)| values & (1 << *number) != 0);
        contained.any(|(number, write)| {
            let mut others = numbers(values & write.attempts & !(1 << number));
            others.any(|other| self.excludes(history.group, write, &history.writes[other], true))
        })
    }

    /// Returns whether a read must not contain both of two attempts of a request. Copies of an increment count until a
    /// replica has received the requests of both. A later total can outlive the request of an unacknowledged copy.
    fn excludes(&self, group: GroupId, one: &WriteAttempt, other: &WriteAttempt, is_final: bool) -> bool {
        if one.kind != Kind::Increment {
            return true;
        }

        let is_kept = |write: &WriteAttempt| {
            !self.may_be_lost(group, write) && (write.acknowledged.is_some() || self.last_crash < write.began)
        };
        let is_found = self.writes_overlap && one.acknowledged.as_ref().is_some_and(|ack| ack.at < other.began);
        is_kept(one) && (is_found || (is_final && is_kept(other)))
    }

    /// Checks that a read with `values` reflects all `required` writes.
    fn check_reflects(&self, key: &KeyHistory, values: Writes, required: Writes, now: Time) -> Result<(), String> {
        // The writes that can explain the absence of another write.
        let applied = match self.conflicts {
            Conflicts::LastWriterWins if values != 0 => values,
            _ => values | self.invisible_writes(key, now),
        };
        let explained = key.with_attempts(applied | key.union(applied, |write| write.replaces.possibly));
        let undetected = self.undetected_retries(key);
        let replacers = applied | (explained & undetected & !key.rejected);

        for number in numbers(required) {
            let write = &key.writes[number];
            let replaced = write.replaces.surely | (key.with_attempts(write.replaces.seen) & !undetected);
            if let Some(old) = numbers(values & replaced).find(|old| !self.is_forgotten(key, write, *old)) {
                let old = key.describe(old);
                let new = key.describe(number);
                return Err(format!("a read returned {old}, although {new} replaced it"));
            }

            let may_replace = |other: usize| self.may_replace_without_context(key, &key.writes[other], write);
            if explained & 1 << number == 0 && !numbers(replacers).any(may_replace) {
                let write = key.describe(number);
                let values: Vec<usize> = numbers(values).collect();
                return Err(format!("a read with the writes {values:?} lacks {write}"));
            }
        }
        Ok(())
    }

    /// Returns the deletes, the lost writes and the expired writes. A read cannot show them, so any of them may have
    /// been applied.
    fn invisible_writes(&self, key: &KeyHistory, now: Time) -> Writes {
        let deleted_or_lost = key.select(|write| {
            write.kind == Kind::Delete
                || (self.has_lost_quorum_since(key.group, write.began) && self.may_be_lost(key.group, write))
        });
        (deleted_or_lost | self.expired(key, now)) & !key.rejected
    }

    /// Returns the attempts of retried writes that a last-writer-wins replica may have treated as new writes. A replica
    /// that accepts a write without its peers cannot know that an attempt is late.
    fn undetected_retries(&self, key: &KeyHistory) -> Writes {
        if self.conflicts != Conflicts::LastWriterWins {
            return 0;
        }
        key.select(|write| {
            let is_retried = write.attempts.count_ones() > 1;
            is_retried && (!self.writes_overlap || self.has_lost_quorum_since(key.group, write.began))
        })
    }

    /// Returns whether the context of `write` may lack `old`, which it covers only through an earlier write.
    ///
    /// That takes two losses of all replicas' data. The first removes `old`, so the context that the earlier write
    /// returns does not name it. The second removes the earlier write, and an old disk restores `old`.
    fn is_forgotten(&self, key: &KeyHistory, write: &WriteAttempt, old: usize) -> bool {
        let has_seen = |one: &WriteAttempt| key.with_attempts(one.replaces.seen) & 1 << old != 0;
        let Some(first) = self.total_loss_after(key.group, key.writes[old].began).filter(|_| !has_seen(write)) else {
            return false;
        };

        let earlier = || numbers(write.replaces.possibly).map(|number| &key.writes[number]);
        earlier().any(|lost| {
            let is_last = |second: Time| !earlier().any(|one| one.began > second && has_seen(one));
            lost.replaces.surely & 1 << old != 0
                && lost.acknowledged.as_ref().is_none_or(|ack| ack.at > first)
                && self.total_loss_after(key.group, lost.began.max(first + 1)).is_some_and(is_last)
        })
    }

    /// Returns the first time at which N replicas of a group have lost their data since `time`.
    fn total_loss_after(&self, group: GroupId, time: Time) -> Option<Time> {
        let mut nodes = BTreeSet::new();
        self.losses_after(group, time).find_map(|loss| {
            nodes.insert(loss.node);
            (nodes.len() >= self.replication_factor as usize).then_some(loss.at)
        })
    }

    /// Returns whether `new` may replace `old` although its client has not seen `old`.
    fn may_replace_without_context(&self, key: &KeyHistory, new: &WriteAttempt, old: &WriteAttempt) -> bool {
        let margin = match (self.conflicts, new.kind) {
            // Each write can raise the timestamp of a key by 1 ms above the wall clock.
            (Conflicts::LastWriterWins, _) => 2 * self.wall_error + (key.writes.len() as Time + 1) * MS,
            (Conflicts::Counter, Kind::Delete) => 0,
            _ => return false,
        };
        let first = numbers(old.attempts).next().map_or(old, |first| &key.writes[first]);
        self.end_of_attempts(key, new).is_none_or(|at| at + margin >= first.began)
    }

    /// Returns the time from which no attempt of a write may take effect.
    fn end_of_attempts(&self, key: &KeyHistory, write: &WriteAttempt) -> Option<Time> {
        let attempts = numbers(write.attempts).map(|number| &key.writes[number]);
        let is_found = |one: &&WriteAttempt| {
            write.attempts.count_ones() == 1 || (self.writes_overlap && !self.may_be_lost(key.group, one))
        };
        attempts.filter(is_found).filter_map(|one| Some(one.acknowledged.as_ref()?.at)).min()
    }

    /// Returns the writes whose time to live may have passed on some wall clock.
    fn expired(&self, key: &KeyHistory, now: Time) -> Writes {
        let latest = now + 2 * self.wall_error + MS;
        key.select(|write| matches!(write.kind, Kind::Put(Some(ttl)) if write.began + ttl <= latest))
    }

    fn losses_after(&self, group: GroupId, time: Time) -> impl Iterator<Item = &Loss> {
        self.losses.iter().filter(move |loss| loss.group == group && loss.at >= time)
    }

    /// Returns whether W replicas of a group were without their data at once, at or after `time`.
    fn has_lost_quorum_since(&self, group: GroupId, time: Time) -> bool {
        self.losses_after(group, time).any(|loss| loss.exceeds_quorum)
    }

    /// Returns whether the losses of data excuse the loss of a write. The module documentation has the rule.
    fn may_be_lost(&self, group: GroupId, write: &WriteAttempt) -> bool {
        let losses = || self.losses_after(group, write.began);
        let Some(ack) = &write.acknowledged else {
            return losses().next().is_some();
        };
        let has_lost_data = |node: &NodeId| losses().any(|loss| loss.node == *node);
        self.has_lost_quorum_since(group, write.began) && ack.by.iter().all(has_lost_data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::time::SEC;

    const GROUP: GroupId = GroupId(1);
    const FINAL: Guarantees = Guarantees {
        began: 100 * SEC,
        quorum: 1,
        staleness: None,
        session: SessionView { seen: 0, gone: 0 },
        is_final: true,
    };

    fn ledger(conflicts: Conflicts) -> Ledger {
        let key = KeyHistory { name: Bytes::from("k"), group: GROUP, writes: Vec::new(), rejected: 0, returned: 0 };
        Ledger { keys: vec![key], conflicts, replication_factor: 3, ..Ledger::default() }
    }

    /// Adds a write that n1 and n2 acknowledge. Each write begins one second after the previous one.
    fn write(ledger: &mut Ledger, kind: Kind, context: Replaced) -> Replaced {
        let at = ledger.keys[0].writes.len() as Time * SEC;
        let number = ledger.begin(0, kind, at, context, None);
        let by = vec![NodeId(1), NodeId(2)];
        ledger.acknowledge(0, number, NodeId(3), Acknowledgement { at, by, quorum: 2 })
    }

    /// Returns the sets of writes that a final read may return.
    fn allowed(ledger: &mut Ledger) -> Vec<Writes> {
        (0..16).filter(|values| ledger.check_read(0, *values, &FINAL, FINAL.began).is_ok()).collect()
    }

    #[test]
    fn a_put_replaces_exactly_what_its_context_covers() {
        let mut ledger = ledger(Conflicts::Siblings);
        let first = write(&mut ledger, Kind::Put(None), Replaced::default());
        write(&mut ledger, Kind::Put(None), Replaced::default());
        write(&mut ledger, Kind::Put(None), first);
        assert_eq!(allowed(&mut ledger), [0b110]);
    }

    #[test]
    fn no_attempt_of_a_replaced_write_may_return() {
        let mut ledger = ledger(Conflicts::Siblings);
        let first = write(&mut ledger, Kind::Put(None), Replaced::default());
        write(&mut ledger, Kind::Put(None), first);
        ledger.begin(0, Kind::Put(None), 0, Replaced::default(), Some(0));
        assert_eq!(allowed(&mut ledger), [0b010]);
    }

    #[test]
    fn the_later_write_must_win_unless_wall_clocks_were_wrong() {
        let mut ledger = ledger(Conflicts::LastWriterWins);
        write(&mut ledger, Kind::Put(None), Replaced::default());
        write(&mut ledger, Kind::Put(None), Replaced::default());
        assert!(!allowed(&mut ledger).contains(&0b01));
        ledger.wall_error = SEC;
        assert!(allowed(&mut ledger).contains(&0b01));
    }

    #[test]
    fn a_counter_shows_its_increments() {
        let sum = amount_of(0) + amount_of(3) + amount_of(60);
        assert_eq!(increments_in(sum), 1 | 1 << 3 | 1 << 60);
        let mut ledger = ledger(Conflicts::Counter);
        for kind in [Kind::Increment, Kind::Delete, Kind::Increment] {
            write(&mut ledger, kind, Replaced::default());
        }
        assert_eq!(allowed(&mut ledger), [0b100, 0b101]);
    }

    #[test]
    fn only_the_loss_of_a_whole_quorum_at_once_excuses_a_lost_write() {
        let mut ledger = ledger(Conflicts::Siblings);
        write(&mut ledger, Kind::Put(None), Replaced::default());
        for (nodes, exceeds_quorum, expected) in [([1, 2], false, 1), ([1, 3], true, 1), ([1, 2], true, 2)] {
            let loss = |node| Loss { at: SEC, group: GROUP, node: NodeId(node), exceeds_quorum };
            ledger.losses = nodes.map(loss).into();
            assert_eq!(allowed(&mut ledger).len(), expected, "{nodes:?}");
        }
    }
}
