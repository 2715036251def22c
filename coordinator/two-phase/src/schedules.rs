//! Selects the [`Schedule`] of each commit on several groups. Safety never depends on this choice.
//!
//! `Parallel` saves a round of replication. It costs a log entry, and the home group locks its keys. A commit therefore
//! keeps `HomeLast` if rounds are short, if it is a retry, or if it competes for a key in its home group.

use crate::contract::{Plan, Reply, Schedule};
use crate::key_queues::{HashedKey, KEYS_MAX, is_lost_conflict};
use fulcrum_types::{GroupId, Mono, RequestError};
use std::collections::BTreeMap;
use std::time::Duration;

/// A group counts as near until its rounds have been long for this time. A key is contended until it rests this long.
const REMEMBER_FOR: Duration = Duration::from_secs(1);
/// A group without commits is forgotten after this time, because it may have been removed.
const GROUP_KEPT_FOR: Duration = Duration::from_secs(3_600);
/// Maximum number of remembered keys. Commits on further keys keep `HomeLast`.
const USED_KEYS_MAX: usize = 65_536;

/// What a coordinator has learned from its recent commits. It knows no near group at first.
#[derive(Debug)]
pub struct Schedules {
    /// A round is short below this time, which includes the way to the primary.
    long_round: Duration,
    /// The near groups, each with the time of its last short round.
    near: BTreeMap<GroupId, Mono>,
    /// The keys that commits in flight write in their home groups, and the contended ones.
    keys: BTreeMap<HashedKey, KeyUse>,
    swept_at: Mono,
}

#[derive(Debug)]
struct KeyUse {
    at: Mono,
    is_contended: bool,
}

/// A commit in flight.
#[derive(Debug)]
pub struct ScheduledCommit {
    began: Mono,
    groups: Vec<GroupId>,
    keys: Vec<HashedKey>,
}

impl Schedules {
    /// Prefers `Parallel` where a round takes at least `long_round`.
    #[must_use]
    pub fn new(long_round: Duration) -> Self {
        Self { long_round, near: BTreeMap::new(), keys: BTreeMap::new(), swept_at: Mono::default() }
    }

    /// Sets the schedule of a plan that [allows](Plan::allows_parallel) both.
    pub fn begin(&mut self, now: Mono, plan: &mut Plan) -> ScheduledCommit {
        self.sweep(now);
        let groups = Vec::from_iter(plan.parts.iter().map(|planned| planned.participant.group));
        if groups.iter().all(|group| self.near.contains_key(group)) {
            plan.schedule = Schedule::HomeLast;
            return ScheduledCommit { began: now, groups, keys: Vec::new() };
        }

        let at_home = plan.parts.iter().filter(|planned| planned.participant == plan.home);
        let writes = at_home.flat_map(|planned| &planned.part.writes).take(KEYS_MAX);
        let keys = Vec::from_iter(writes.map(|write| HashedKey::new(plan.home, &write.key)));
        let busy_keys = keys.iter().filter(|key| !self.use_key(now, **key)).count();
        let is_retry = plan.priority.0 != plan.id;
        plan.schedule = if is_retry || busy_keys > 0 { Schedule::HomeLast } else { Schedule::Parallel };
        ScheduledCommit { began: now, groups, keys }
    }

    /// Learns from the result of a commit.
    pub fn end(&mut self, now: Mono, commit: ScheduledCommit, result: &Result<Reply, RequestError>) {
        for key in commit.keys {
            let Some(used) = self.keys.get_mut(&key) else { continue };
            *used = KeyUse { at: now, is_contended: used.is_contended || is_lost_conflict(result) };
            if !used.is_contended {
                self.keys.remove(&key);
            }
        }

        let Ok(Reply::Committed { rounds, .. }) = result else { return };
        let is_short = now.since(commit.began) < self.long_round.saturating_mul(*rounds);
        for group in commit.groups {
            if is_short {
                self.near.insert(group, now);
            } else if self.near.get(&group).is_some_and(|short_at| now.since(*short_at) > REMEMBER_FOR) {
                self.near.remove(&group);
            }
        }
    }

    /// Records that a commit writes a key. Returns whether the key was idle.
    fn use_key(&mut self, now: Mono, key: HashedKey) -> bool {
        if self.keys.len() >= USED_KEYS_MAX && !self.keys.contains_key(&key) {
            return false;
        }
        let is_contended = self.keys.get(&key).is_some_and(|used| now.since(used.at) <= REMEMBER_FOR);
        self.keys.insert(key, KeyUse { at: now, is_contended });
        !is_contended
    }

    fn sweep(&mut self, now: Mono) {
        if now.since(self.swept_at) > REMEMBER_FOR {
            self.swept_at = now;
            self.keys.retain(|_, used| now.since(used.at) <= REMEMBER_FOR);
            self.near.retain(|_, short_at| now.since(*short_at) <= GROUP_KEPT_FOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PlannedPart;
    use Schedule::{HomeLast, Parallel};
    use fulcrum_types::{AbortCause, Fingerprint, KeyWrite, Mutation, Part, Participant, Priority, TransactionId};

    fn at(ms: u64) -> Mono {
        Mono::default() + Duration::from_millis(ms)
    }

    /// Writes `key` in the home group 1, and in the group `other`.
    fn plan(key: &'static str, other: u64) -> Plan {
        let part = |group: u64| PlannedPart {
            participant: Participant::new(1, group),
            seen: None,
            part: Part { writes: vec![KeyWrite::new(key, Mutation::Delete)], ..Part::default() },
            is_limited: false,
            may_be_local: false,
        };
        Plan {
            id: TransactionId::default(),
            priority: Priority::default(),
            fingerprint: Fingerprint::default(),
            home: Participant::new(1, 1),
            home_slot: None,
            parts: vec![part(1), part(other)],
            schedule: HomeLast,
        }
    }

    /// Runs a commit whose rounds take `round_ms` each, and returns its schedule.
    fn commit(schedules: &mut Schedules, began_ms: u64, round_ms: u64, mut plan: Plan) -> Schedule {
        let scheduled = schedules.begin(at(began_ms), &mut plan);
        let rounds = if plan.schedule == Parallel { 1 } else { 2 };
        let reply = Reply::Committed { parts: Vec::new(), receipts: Vec::new(), rounds };
        schedules.end(at(began_ms + round_ms * u64::from(rounds)), scheduled, &Ok(reply));
        plan.schedule
    }

    #[test]
    fn only_groups_with_short_rounds_vote_in_sequence() {
        let schedules = &mut Schedules::new(Duration::from_millis(10));
        assert_eq!(commit(schedules, 0, 30, plan("a", 2)), Parallel, "the first commit after a start");
        assert_eq!(commit(schedules, 30, 9, plan("a", 2)), Parallel);
        assert_eq!(commit(schedules, 100, 30, plan("a", 2)), HomeLast);
        assert_eq!(commit(schedules, 200, 30, plan("a", 3)), Parallel, "one far group is enough");
        assert_eq!(commit(schedules, 60_000, 30, plan("a", 2)), HomeLast, "a rest changes nothing");
        assert_eq!(commit(schedules, 60_100, 30, plan("a", 2)), Parallel);
    }

    #[test]
    fn a_key_with_concurrent_commits_stays_unlocked_until_it_rests() {
        let schedules = &mut Schedules::new(Duration::from_millis(10));
        let first = schedules.begin(at(0), &mut plan("hot", 2));
        assert_eq!(commit(schedules, 10, 80, plan("hot", 3)), HomeLast);
        schedules.end(at(180), first, &Err(RequestError::Overloaded));
        assert_eq!(commit(schedules, 1_000, 80, plan("hot", 2)), HomeLast);
        assert_eq!(commit(schedules, 1_200, 80, plan("idle", 2)), Parallel);
        assert_eq!(commit(schedules, 2_000, 80, plan("hot", 2)), HomeLast);
        assert_eq!(commit(schedules, 3_200, 80, plan("hot", 2)), Parallel);
    }

    #[test]
    fn the_home_group_votes_last_after_a_conflict_and_in_a_retry() {
        let schedules = &mut Schedules::new(Duration::from_millis(10));
        let id = TransactionId::new(1, 1, 1);
        let lost = schedules.begin(at(0), &mut plan("hot", 2));
        schedules.end(at(80), lost, &Err(RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } }));
        assert_eq!(commit(schedules, 100, 80, plan("hot", 2)), HomeLast);
        assert_eq!(commit(schedules, 300, 80, Plan { id, ..plan("idle", 2) }), HomeLast);
    }
}
