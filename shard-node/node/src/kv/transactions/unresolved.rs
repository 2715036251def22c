//! Commits that some participants may not have resolved. If the coordinator does not deliver a commit decision, the
//! primary of the home group sends it to the participants. Any other participant sends it to the home group, unless it
//! knows that the home group has recorded it.
//!
//! A live coordinator reports a commit to all participants within milliseconds. The groups then mark the commit as
//! resolved. If that has not happened after [`RESEND_COMMIT_AFTER`], the primary sends the commit itself, and retries
//! until every participant has answered. A new primary takes over all unresolved commits in the replicated state.

use super::calls::GroupCalls;
use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use crate::timers::CALL_TIMEOUT;
use fulcrum_types::in_doubt::RESEND_COMMIT_AFTER;
use fulcrum_types::{
    Answer, Answered, Mono, Participant, RequestError, Resolution, TransactionAnswer, TransactionId, Version,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of commits that one tick resends.
const RESENDS_PER_TICK: usize = 256;

struct UnresolvedCommit {
    /// When this primary began to track the commit.
    since: Mono,
    /// When the primary next sends the commit decision to the remaining participants.
    resend_at: Mono,
    /// The participants that have not answered.
    remaining: BTreeSet<Participant>,
    /// After a restore of old disks, the late forks of the participants have the prepare too. They would abort it once
    /// the record of the commit has expired.
    precedes_forced_start: bool,
}

/// The groups that have split from a participant.
fn children_of(node: &NodeContext, parent: Participant) -> impl Iterator<Item = Participant> {
    let keyspace = node.map.as_ref().and_then(|map| map.keyspace_of(parent.group));
    let splits = keyspace.into_iter().flat_map(|keyspace| &keyspace.scaling.parents);
    splits.filter(move |(_, group)| **group == parent.group).map(move |(&group, _)| Participant { group, ..parent })
}

/// Whether the group has voted for the writes with `version` before its last forced start. It also returns true if it
/// cannot tell.
fn precedes_forced_start(replica: &LocalReplica, version: Version) -> bool {
    let Some(forced) = replica.log.forced_epoch() else { return false };
    let forced_start = replica.log.history().starts().iter().find(|(epoch, _)| *epoch >= forced);
    let Some((_, first_index)) = forced_start else { return true };
    version < replica.machine.version_bases().version_at(*first_index)
}

/// The unresolved commits of a group, at its primary.
#[derive(Default)]
pub(crate) struct UnresolvedCommits {
    commits: BTreeMap<TransactionId, UnresolvedCommit>,
    /// The commits by the time of their next resend.
    due: BTreeSet<(Mono, TransactionId)>,
    /// Commits that all participants have resolved. The next proposal marks their records as resolved.
    finished: BTreeSet<TransactionId>,
}

impl UnresolvedCommits {
    pub(crate) fn len(&self) -> usize {
        self.commits.len()
    }

    /// How long this primary has tracked the commit.
    pub(super) fn age(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.commits.get(&id)?.since))
    }

    pub(crate) fn remove(&mut self, id: TransactionId) {
        if let Some(commit) = self.commits.remove(&id) {
            self.due.remove(&(commit.resend_at, id));
        }
        self.finished.remove(&id);
    }

    /// Returns a commit whose decision is due to be resent, and schedules the following resend for `resend_at`.
    fn reschedule_next_due(&mut self, now: Mono, resend_at: Mono) -> Option<TransactionId> {
        let (due, id) = *self.due.first().filter(|(due, _)| *due <= now)?;
        self.due.remove(&(due, id));
        let commit = self.commits.get_mut(&id)?;
        commit.resend_at = resend_at;
        self.due.insert((resend_at, id));
        Some(id)
    }

    /// Starts to track a commit that was recorded here and has other participants.
    pub(super) fn track(&mut self, replica: &LocalReplica, now: Mono, id: TransactionId) {
        if !replica.log.is_primary() {
            return;
        }
        let Some(record) = replica.transactions().find_unresolved(id) else { return };

        let (participants, _) = record.announcement();
        let remaining = participants.into_iter().filter(|participant| participant.group != replica.id).collect();
        let resend_at = now + RESEND_COMMIT_AFTER;
        self.due.insert((resend_at, id));
        let precedes_forced_start = precedes_forced_start(replica, record.version);
        self.commits.insert(id, UnresolvedCommit { since: now, resend_at, remaining, precedes_forced_start });
    }

    /// Resends commit decisions to the participants that have not confirmed them, once the resend time has come.
    pub(super) fn tick(&mut self, replica: &LocalReplica, calls: &mut GroupCalls, node: &mut NodeContext, now: Mono) {
        let mut resolves: BTreeMap<Participant, Vec<Resolution>> = BTreeMap::new();
        // The next resend comes after this call has timed out.
        let resend_at = now + CALL_TIMEOUT + CALL_TIMEOUT / 2;

        // Collect the commits that are due, by the participants that must still resolve them.
        for _ in 0..RESENDS_PER_TICK {
            let Some(id) = self.reschedule_next_due(now, resend_at) else {
                break;
            };
            let Some(record) = replica.transactions().find_unresolved(id) else {
                self.remove(id);
                continue;
            };
            let (_, decision) = record.announcement();
            let Some(commit) = self.commits.get_mut(&id) else {
                continue;
            };

            // A removed group has nothing left to resolve.
            commit.remaining.retain(|other| !node.is_removed(other.group));
            for participant in &commit.remaining {
                let resolution = Resolution::new(id, decision.clone());
                resolves.entry(*participant).or_default().push(resolution);
            }
            if commit.remaining.is_empty() {
                self.finished.insert(id);
            }
        }

        // One call carries all commits for a participant.
        for (to, resolutions) in resolves {
            calls.resolve(node, to, resolutions);
        }
    }

    /// Handles the result of a call that sent commits to a participant. If the call failed, a later tick resends the
    /// commits.
    pub(crate) fn on_resolved(
        &mut self,
        node: &NodeContext,
        to: Participant,
        ids: &[TransactionId],
        result: &Result<Answered, RequestError>,
    ) {
        let Ok(Answered { answer: Answer::Transaction(TransactionAnswer::Resolved(_)), receipt, .. }) = result else {
            return;
        };

        for id in ids {
            let Some(commit) = self.commits.get_mut(id) else {
                continue;
            };
            if commit.precedes_forced_start && commit.remaining.contains(&to) {
                // An older map than the participant's can lack a child that has forked before this resolution.
                if node.map_version() < receipt.map_version {
                    continue;
                }
                commit.remaining.extend(children_of(node, to));
            }

            commit.remaining.remove(&to);
            if commit.remaining.is_empty() {
                self.finished.insert(*id);
            }
        }
    }

    /// Removes and returns the commits that all participants have resolved.
    pub(super) fn take_finished(&mut self) -> Vec<TransactionId> {
        if self.finished.is_empty() {
            return Vec::new();
        }
        std::mem::take(&mut self.finished).into_iter().collect()
    }
}
