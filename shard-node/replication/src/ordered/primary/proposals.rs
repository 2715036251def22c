//! The path of a write at the primary: admission, the append to the log, and the answer after its commit.
//!
//! A rejected proposal never enters the log. An appended one gets one of these answers:
//!
//! | answer | when |
//! | --- | --- |
//! | `Acknowledge` | it is committed, the group has `min_in_sync` members, and an `async` primary has its lease |
//! | `AcknowledgeAlone` | the same with fewer members, if the proposal is a *resolution* |
//! | `Abandon` (UNKNOWN) | the primary steps down, or has withheld the answer for `acknowledge_within` |
//!
//! A resolution ([`Proposal::ends_doubt`]) ends prepared transactions. It releases their locks, so it does not wait until
//! the in-sync set has grown, as after a forced start.

use super::commit::Commits;
use super::hand_over::HandOver;
use super::lease::Lease;
use super::peers::Peers;
use super::time::next_entry;
use crate::contract::{Effect, Proposal, ProposalError};
use crate::ordered::local::LocalState;
use crate::ordered::log::Log;
use fulcrum_types::{Entry, Index, Mono, NodeId, Now, Payload};
use std::collections::VecDeque;

/// The primary rejects large commands while so many bytes wait for slow replicas. The entries stay in memory even after
/// the deadlines of their requests.
const UNACKNOWLEDGED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// `waiting_max` already limits the memory of smaller commands.
const LARGE_COMMAND_BYTES: usize = 4 * 1024;

/// Tracks which proposals in the log still need an answer.
#[derive(Clone, Debug)]
pub(super) struct PendingProposals {
    /// Highest index up to which all proposals are answered, including those answered UNKNOWN.
    answered: Index,
    /// Indexes after `answered` of proposals that resolve in-doubt transactions. The primary answers them as soon as
    /// they are committed (rule "minimum in sync").
    resolutions: VecDeque<Index>,
    /// Index of the last proposal that was answered out of order, by `AcknowledgeAlone`.
    answered_alone: Index,
    /// When the primary began to withhold responses to committed proposals, because it lacks `min_in_sync` members or,
    /// in `async`, a lease.
    withheld_since: Option<Mono>,
}

impl PendingProposals {
    pub(super) fn new(noop: Index) -> Self {
        Self { answered: noop, resolutions: VecDeque::new(), answered_alone: Index::ZERO, withheld_since: None }
    }

    pub(super) fn answered(&self) -> Index {
        self.answered
    }

    fn mark_answered(&mut self, through: Index) {
        debug_assert!(through > self.answered, "a proposal must be answered only once");
        self.answered = through;
        self.withheld_since = None;
    }

    /// Removes and returns the committed proposals that resolve in-doubt transactions.
    fn take_resolutions(&mut self, commit: Index) -> Vec<Index> {
        let committed = self.resolutions.partition_point(|index| *index <= commit);
        self.resolutions.drain(..committed).collect()
    }

    /// Answers UNKNOWN to the remaining proposals. A loss certificate need not count them as acknowledged.
    pub(super) fn abandon_all(self, local: &mut LocalState, reason: &'static str, effects: &mut Vec<Effect>) {
        local.set_acknowledged(self.answered.max(self.answered_alone));
        let last = local.log().last().index;
        if last > self.answered {
            effects.push(Effect::Abandon { through: last, reason });
        }
    }
}

/// The limits for one batch of proposals.
struct Admission {
    /// How many more proposals may wait.
    room: usize,
    /// Set if the in-sync set is smaller than `min_in_sync`. This error rejects all proposals except those that resolve
    /// in-doubt transactions.
    shortage: Option<ProposalError>,
    /// The entries after this index wait for their answers.
    answered: Index,
    /// Size of these entries. It takes a scan of the log, so it is `None` until a large command needs it.
    backlog_bytes: Option<usize>,
}

impl Admission {
    /// Counts a proposal against the limits, or returns the reason to reject it.
    fn admit(&mut self, log: &Log, proposal: &Proposal) -> Result<(), ProposalError> {
        if self.room == 0 {
            return Err(ProposalError::Overloaded);
        }
        if let Some(shortage) = &self.shortage
            && !proposal.ends_doubt
        {
            return Err(shortage.clone());
        }
        self.room -= 1;

        // Large commands also count against a limit in bytes.
        if proposal.command.len() >= LARGE_COMMAND_BYTES && !proposal.ends_doubt {
            let backlog = self.backlog_bytes.get_or_insert_with(|| log.bytes_after(self.answered));
            if *backlog > UNACKNOWLEDGED_BYTES_MAX {
                return Err(ProposalError::Overloaded);
            }
            *backlog += proposal.command.len();
        }
        Ok(())
    }
}

/// Orders proposals, and answers them after their commit.
pub(super) struct WritePath<'a> {
    pub(super) proposals: &'a mut PendingProposals,
    pub(super) commits: &'a mut Commits,
    pub(super) peers: &'a Peers,
    pub(super) hand_over: &'a HandOver,
}

impl WritePath<'_> {
    fn lease(&self) -> Lease<'_> {
        Lease { peers: self.peers, commits: self.commits, hand_over: self.hand_over }
    }

    /// Appends the admitted proposals to the log in memory, and returns their entries. Rejects the others.
    pub(super) fn append_proposals(
        &mut self,
        local: &mut LocalState,
        now: Now,
        proposals: Vec<Proposal>,
        effects: &mut Vec<Effect>,
    ) -> Vec<Entry> {
        let mut admission = match self.admission(local, now.mono) {
            Ok(admission) => admission,
            Err(reason) => {
                reject_proposals(&proposals, &reason, effects);
                return Vec::new();
            }
        };

        let mut entries = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            match admission.admit(local.log(), &proposal) {
                Ok(()) => entries.push(self.append_proposal(local, now, proposal, effects)),
                Err(reason) => effects.push(Effect::ProposalRejected { id: proposal.id, reason }),
            }
        }
        entries
    }

    /// Appends a proposal to the log in memory, and returns its entry.
    fn append_proposal(
        &mut self,
        local: &mut LocalState,
        now: Now,
        proposal: Proposal,
        effects: &mut Vec<Effect>,
    ) -> Entry {
        debug_assert!(
            self.commits.is_ready() && !self.hand_over.stops_changes(),
            "only a serving primary may order proposals"
        );
        let entry = next_entry(local, now, Payload::Command(proposal.command));
        effects.push(Effect::Proposed { id: proposal.id, position: entry.position });
        local.append_in_memory(entry.clone());

        if proposal.ends_doubt {
            self.proposals.resolutions.push_back(entry.position.index);
        }

        // After a mode change, an `async` group protects transactional entries too (rule "protected entries").
        let has_changed_mode = local.configuration().mode_change.is_some();
        let is_protected = proposal.protected || (proposal.transactional && has_changed_mode);
        if is_protected && local.is_async() {
            self.commits.protect_log(local);
        }
        entry
    }

    /// Whether the primary would admit an ordinary, small write now.
    pub(super) fn accepts_writes(&self, local: &LocalState, now: Mono) -> bool {
        self.admission(local, now).is_ok_and(|admission| admission.room > 0 && admission.shortage.is_none())
    }

    /// The current limits for proposals (rule "minimum in sync"), or the reason to reject all of them.
    fn admission(&self, local: &LocalState, now: Mono) -> Result<Admission, ProposalError> {
        // Commits wait for the missing members, so not even a resolution could succeed.
        let need = local.options().min_in_sync;
        let missing = self.peers.missing_members(local, now).len();
        let have = local.configuration().in_sync.len() - missing;
        if missing > 0 {
            return Err(ProposalError::NotEnoughReplicas { have, need });
        }
        self.peers.check_writable_majority(local, now)?;

        if !self.commits.is_ready() || !local.time.is_anchored() {
            return Err(ProposalError::NotReady);
        }
        if self.hand_over.stops_changes() || self.lacks_write_lease(local, now) {
            return Err(ProposalError::Fenced);
        }

        let shortage = if have < need { Some(ProposalError::NotEnoughReplicas { have, need }) } else { None };

        let answered = self.proposals.answered;
        let waiting = local.log().last().index.0.saturating_sub(answered.0);
        let room = local.options().waiting_max.saturating_sub(usize::try_from(waiting).unwrap_or(usize::MAX));
        Ok(Admission { room, shortage, answered, backlog_bytes: None })
    }

    /// Whether writes lack a lease. Only `async` needs one, because its commits do not reveal a newer primary.
    fn lacks_write_lease(&self, local: &LocalState, now: Mono) -> bool {
        local.is_async() && self.lease().lease_until(local, now).is_none()
    }

    /// Answers committed proposals. The primary withholds the answers while it has fewer than `min_in_sync` members or,
    /// in `async`, no valid lease. After `acknowledge_within`, it answers UNKNOWN.
    pub(super) fn answer_proposals(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let commit = local.commit();
        if !self.commits.is_ready() || self.proposals.answered >= commit {
            self.proposals.withheld_since = None;
            return;
        }

        // Count only the replicas that have acknowledged the entries as durable, because the response lists these
        // replicas. A restarted member therefore counts towards `min_in_sync` only after it has acknowledged its
        // entries again.
        let holders = self.holders_of(local, commit);
        let need = local.options().min_in_sync;
        let has_enough_replicas =
            local.configuration().in_sync.len() >= need && (local.is_async() || holders.len() >= need);
        let lacks_write_lease = self.lacks_write_lease(local, now.mono);
        let resolutions = self.proposals.take_resolutions(commit);

        // The usual case: one effect acknowledges all committed proposals.
        if has_enough_replicas && !lacks_write_lease {
            let has_waited = holders.len() > 1 && self.commits.wait_for_members(self.peers, local, now.mono);
            let recheck_before = if local.is_async() { self.lease().lease_until(local, now.mono) } else { None };
            effects.push(Effect::Acknowledge { through: commit, by: holders, has_waited, recheck_before });
            self.proposals.mark_answered(commit);
            return;
        }

        // Resolutions release locks, so they do not wait for more replicas.
        if !lacks_write_lease && let Some(&last) = resolutions.last() {
            self.proposals.answered_alone = last;
            effects.push(Effect::AcknowledgeAlone { at: resolutions, by: holders });
        }

        // The other proposals wait for members or for the lease, but only for a limited time.
        let since = *self.proposals.withheld_since.get_or_insert(now.mono);
        if now.mono.since(since) > local.options().acknowledge_within {
            let reason = if has_enough_replicas {
                "the primary lost its lease"
            } else {
                "fewer replicas in sync than min_in_sync"
            };
            effects.push(Effect::Abandon { through: commit, reason });
            self.proposals.mark_answered(commit);
        }
    }

    /// The nodes that have a committed entry on disk, starting with this one.
    fn holders_of(&self, local: &LocalState, index: Index) -> Vec<NodeId> {
        debug_assert!(
            index <= local.disk().persisted(),
            "a receipt lists the primary, so its disk must have the entry"
        );
        let peers = self.peers.iter().filter(|peer| peer.persisted >= index).map(|peer| peer.node);
        std::iter::once(local.me().node).chain(peers).collect()
    }
}

/// Rejects a whole batch.
pub(crate) fn reject_proposals(proposals: &[Proposal], reason: &ProposalError, effects: &mut Vec<Effect>) {
    for proposal in proposals {
        effects.push(Effect::ProposalRejected { id: proposal.id, reason: reason.clone() });
    }
}
