//! Commits that some participants may not have resolved. If the coordinator does not deliver a commit decision, the
//! primary of the home group sends it to the participants.
//!
//! A live coordinator reports a commit to all participants within milliseconds. The home group then marks the commit as
//! resolved. If that has not happened after [`RESEND_AFTER`], the primary sends the commit itself, and retries until
//! every participant has answered. A new primary takes over all unresolved commits in the replicated state.

use super::KeyValueService;
use super::calls::{ANSWER_WITHIN, CallPurpose};
use crate::context::NodeContext;
use crate::kv::state_machine::Command;
use fulcrum_types::{
    Answer, Answered, Mono, Now, Participant, RequestError, Resolution, TransactionAnswer, TransactionId,
    TransactionOperation, Verdict,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the home group's primary waits for the coordinator to resolve a commit before it notifies the participants
/// itself.
const RESEND_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of commits that one tick resends.
const AT_ONCE: usize = 256;

struct UnresolvedCommit {
    since: Mono,
    /// When the primary next sends the commit decision to the remaining participants.
    next: Mono,
    /// The participants that have not answered.
    remaining: BTreeSet<Participant>,
}

/// The unresolved commits of a home group, at its primary.
#[derive(Default)]
pub(super) struct UnresolvedCommits {
    commits: BTreeMap<TransactionId, UnresolvedCommit>,
    due: BTreeSet<(Mono, TransactionId)>,
    /// Commits that all participants have resolved. The next proposal marks their records as resolved.
    finished: BTreeSet<TransactionId>,
}

impl UnresolvedCommits {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn len(&self) -> usize {
        self.commits.len()
    }

    /// How long this primary has tracked the commit.
    pub(super) fn age(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.commits.get(&id)?.since))
    }

    fn insert(&mut self, id: TransactionId, since: Mono, remaining: BTreeSet<Participant>) {
        let next = since + RESEND_AFTER;
        self.due.insert((next, id));
        self.commits.insert(id, UnresolvedCommit { since, next, remaining });
    }

    pub(super) fn remove(&mut self, id: TransactionId) {
        if let Some(commit) = self.commits.remove(&id) {
            self.due.remove(&(commit.next, id));
        }
        self.finished.remove(&id);
    }

    /// Returns a commit whose decision is due to be resent, and schedules the following resend for `next`.
    fn take_due(&mut self, now: Mono, next: Mono) -> Option<TransactionId> {
        let (at, id) = *self.due.first().filter(|(at, _)| *at <= now)?;
        self.due.remove(&(at, id));
        let commit = self.commits.get_mut(&id)?;
        commit.next = next;
        self.due.insert((next, id));
        Some(id)
    }
}

impl KeyValueService {
    /// Starts to track a commit that was recorded here and has other participants.
    pub(super) fn track_commit(&mut self, now: Mono, id: TransactionId) {
        if !self.log.is_primary() {
            return;
        }
        let Some(committed) = self.machine.unresolved_one(id) else {
            return;
        };
        let others = committed.parts.iter().map(|part| part.participant);
        let remaining = others.filter(|other| other.group != self.id).collect();
        self.transactions.unresolved.insert(id, now, remaining);
    }

    /// Starts to track all unresolved commits. Called when this replica becomes primary.
    pub(super) fn track_commits(&mut self, now: Mono) {
        self.transactions.unresolved.clear();
        let ids: Vec<TransactionId> = self.machine.unresolved().map(|(id, _)| id).collect();
        for id in ids {
            self.track_commit(now, id);
        }
    }

    /// Resends commit decisions to the participants that have not confirmed them, once the resend time has come.
    pub(super) fn resend_resolves(&mut self, node: &mut NodeContext, now: Now) {
        let mut resolves: BTreeMap<Participant, Vec<Resolution>> = BTreeMap::new();
        let next = now.mono + ANSWER_WITHIN + ANSWER_WITHIN / 2;
        for _ in 0..AT_ONCE {
            let Some(id) = self.transactions.unresolved.take_due(now.mono, next) else {
                break;
            };
            let Some(committed) = self.machine.unresolved_one(id) else {
                self.transactions.unresolved.remove(id);
                continue;
            };
            let verdict = Verdict::Commit(committed.fingerprint);
            let Some(commit) = self.transactions.unresolved.commits.get_mut(&id) else {
                continue;
            };
            // A removed group has nothing left to resolve.
            commit.remaining.retain(|other| !node.is_removed(other.group));
            for participant in &commit.remaining {
                let resolution = Resolution { id, verdict };
                resolves.entry(*participant).or_default().push(resolution);
            }
            if commit.remaining.is_empty() {
                self.transactions.unresolved.finished.insert(id);
            }
        }
        for (to, resolutions) in resolves {
            let ids = resolutions.iter().map(|resolution| resolution.id).collect();
            let operation = TransactionOperation::Resolve(resolutions);
            self.call_group(node, to, operation, CallPurpose::Resolve { to, ids });
        }
    }

    /// Handles the result of a call that sent commits to a participant. If the call failed, a later tick resends the
    /// commits.
    pub(super) fn on_resolved(
        &mut self,
        to: Participant,
        ids: &[TransactionId],
        result: &Result<Answered, RequestError>,
    ) {
        let Ok(Answered { answer: Answer::Transaction(TransactionAnswer::Resolved(_)), .. }) = result else {
            return;
        };
        for id in ids {
            let Some(commit) = self.transactions.unresolved.commits.get_mut(id) else {
                continue;
            };
            commit.remaining.remove(&to);
            if commit.remaining.is_empty() {
                self.transactions.unresolved.finished.insert(*id);
            }
        }
    }

    /// Proposes a `Forget` command for the commits that all participants have resolved.
    pub(super) fn propose_forget(&mut self, node: &mut NodeContext) {
        if !self.transactions.unresolved.finished.is_empty() {
            let finished = std::mem::take(&mut self.transactions.unresolved.finished);
            self.propose_own(node, &Command::Forget(finished.into_iter().collect()));
        }
    }
}
