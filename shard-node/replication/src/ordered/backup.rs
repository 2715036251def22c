//! The role of backups and learners. They follow the primary, and campaign when it falls silent.
//!
//! Unlike the primary role, this state exists for the whole life of a replica, because promises outlast a change of
//! the role. It never changes the epoch or the role itself. [`super::replica`] does that.
//!
//! | task | submodules |
//! | --- | --- |
//! | follow the primary's log | `append`, `snapshots` |
//! | support the primary's lease, and serve reads | `promises`, `staleness`, `read_lease` |
//! | elect a new primary | `campaign`, `reports`; `in_sync` and `founding` by compare-and-swap; `votes` and `fetch` by votes |
//! | detect and record lost entries | `reverted`, `divergence`, `certificate` |

mod append;
mod campaign;
mod certificate;
mod divergence;
mod fetch;
mod founding;
mod in_sync;
mod promises;
mod read_lease;
mod reports;
mod reverted;
mod snapshots;
mod staleness;
mod votes;

pub(super) use campaign::{CampaignProgress, CampaignReason, CanvassAnswer};
pub(super) use certificate::{record_log_kept, record_unused_win};
pub(super) use reverted::compare_extent;
pub(super) use votes::FORGOTTEN_EPOCHS;

use super::local::LocalState;
use super::pace::Pace;
use super::snapshot::{Incoming, Outgoing};
use crate::contract::{BrokenInvariant, Contact, Effect, ensure};
use crate::ordered::timers::RENEWAL_HEARTBEATS;
use campaign::{Campaign, Campaigner};
use fulcrum_types::{Epoch, GroupConfiguration, Index, Mono, NodeId};
use promises::Promises;
use read_lease::ReadLease;
use reports::PeerReports;
use staleness::Staleness;

/// State as a backup or learner. Most of it is valid only in the current epoch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backup {
    /// The primary of the current epoch, if known. Never this replica.
    leader: Option<NodeId>,
    /// The current epoch, if this replica entered it since the process started. `None` if the epoch was restored from
    /// disk.
    entered_epoch: Option<Epoch>,

    /// Highest index up to which the log is known to match the primary's log of this epoch.
    matched: Index,
    /// Highest index that every member of the in-sync set has on disk, as last reported in this epoch.
    held: Index,
    /// Learners and absent peers need the entries after this index, as last reported.
    needed_after: Index,
    /// The primary's commit index, as last reported in this epoch.
    leader_commit: Index,
    /// The newest epoch whose primary may lack committed entries, as heartbeats have named it. 0: none.
    unverified: Epoch,

    pub(super) promises: Promises,
    pub(super) staleness: Staleness,
    read_lease: ReadLease,
    /// How fast this replica's disk is.
    pace: Pace,
    /// The last snapshot that this replica has begun to receive.
    incoming: Option<Incoming>,
    /// The snapshot that this voter sends to the winner of this epoch's election. `paxos` only.
    supplied_snapshot: Option<Outgoing>,
    campaign: Campaign,
}

impl Backup {
    /// Creates the state at startup.
    pub(super) fn after_start(local: &LocalState, now: Mono) -> Self {
        let leader =
            if local.has_current_configuration() && !local.is_elected() { local.configuration().primary } else { None };
        Self { leader, promises: Promises::after_start(local, now), ..Self::default() }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub(super) fn reports(&self) -> &PeerReports {
        &self.campaign.reports
    }

    pub(super) fn campaigner(&mut self) -> Campaigner<'_> {
        let Self { campaign, promises, matched, leader_commit, .. } = self;
        Campaigner { campaign, promises, matched: *matched, leader_commit: *leader_commit }
    }

    /// Ends any campaign, because the primary is alive.
    fn end_campaign(&mut self, local: &mut LocalState) {
        self.campaign.reset();
        local.claims.cancel_forced_start();
    }

    /// Resets all per-epoch state. Promises not to take over stay in force.
    pub(super) fn enter_epoch(&mut self, local: &LocalState, now: Mono) {
        self.leader = None;
        self.entered_epoch = Some(local.epoch());
        self.matched = Index::ZERO;
        self.held = Index::ZERO;
        self.leader_commit = Index::ZERO;

        self.promises.forget_primary(now + local.options().grace);
        self.staleness = Staleness::default();
        self.read_lease.end();
        self.pace.cancel_sample();
        self.incoming = self.incoming.take().and_then(Incoming::into_next_epoch);
        self.campaign.reset();
    }

    /// Follows the primary of a configuration that the replica is about to install.
    pub(super) fn note_configuration(
        &mut self,
        local: &LocalState,
        now: Mono,
        next: &GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) {
        if next.epoch == Epoch::ZERO {
            // A new group has no primary to wait for.
            self.promises.set_election_timeout(now);
        } else {
            // A primary that has just changed its in-sync set can regain its lease. Extend the election timeout so that
            // its next heartbeat can arrive.
            let renewal = now + local.options().heartbeat * RENEWAL_HEARTBEATS;
            self.promises.set_election_timeout(self.promises.election_timeout().max(renewal));
        }

        // Abandon any election in progress, because its votes were cast under the older configuration.
        self.campaign.election = None;
        if next.epoch == local.epoch() {
            self.leader = next.primary.filter(|primary| *primary != local.me().node);
            self.stop_supplying(effects);
        }
    }

    /// Discards the proofs for reads and the incoming snapshot, because the replica leads or has deleted its data.
    pub(super) fn stop_following(&mut self) {
        self.staleness = Staleness::default();
        self.read_lease.end();
        self.incoming = None;
    }

    /// Whether `from` is the primary of this epoch. If no primary is known yet, this replica follows `from` from now
    /// on.
    fn accept_leader(&mut self, local: &LocalState, from: NodeId) -> bool {
        if local.has_current_configuration() && local.configuration().primary != Some(from) {
            return false;
        }
        *self.leader.get_or_insert(from) == from
    }

    /// Reacts to a connection that has closed and cannot be opened again (rule "closed connections").
    pub(super) fn on_disconnected(&mut self, now: Mono, node: NodeId) {
        if let Some(incoming) = &mut self.incoming {
            incoming.note_disconnected(node);
        }
        if self.leader == Some(node) {
            self.promises.suspect_primary(now);
        }
    }

    /// The index through which this log is known to be committed in the history of the current epoch.
    pub(super) fn matched_commit(&self) -> Index {
        self.matched.min(self.leader_commit)
    }

    /// Checks that the matched entries are in the log.
    pub(super) fn check_invariants(&self, local: &LocalState) -> Result<(), BrokenInvariant> {
        let last = local.log().last().index;
        ensure!(self.matched <= last, "matched index {} exceeds last index {last}", self.matched);
        Ok(())
    }

    // ---- compaction ----

    /// Highest index that no peer needs. A backup also keeps the entries that do not match the primary's log of this
    /// epoch yet, because they may be needed for a loss certificate.
    pub(super) fn last_unneeded(&self, local: &LocalState) -> Index {
        let held = self.matched.min(self.held);
        if local.options().serves_absent_peers() { held.min(self.needed_after) } else { held }
    }

    /// Highest index that may leave the memory.
    pub(super) fn last_evictable(&self, local: &LocalState) -> Index {
        if local.is_voting() { self.matched } else { self.matched.min(self.held) }
    }

    // ---- quiescence ----

    /// See [`crate::Replica::next_tick`]. A backup that follows its primary has no timer until it suspects it.
    pub(super) fn next_tick(&self, local: &LocalState, now: Mono) -> Mono {
        let follows = self.leader.is_some() && self.promises.disconnected_at().is_none();
        let may_claim_placeholder = local.is_voting() && !local.is_member();
        if !follows || may_claim_placeholder || self.is_receiving_snapshot() || self.supplied_snapshot.is_some() {
            return now;
        }
        self.promises.trusts_until().min(self.promises.election_timeout())
    }

    /// Returns the primary if this backup is idle.
    pub(super) fn idle_leader(&self, local: &LocalState) -> Option<NodeId> {
        let has_caught_up = local.restart.is_log_confirmed() && self.matched == local.commit();
        if has_caught_up && self.promises.is_binding() && self.supplied_snapshot.is_none() { self.leader } else { None }
    }

    /// Takes over the promises that the runner has made while this backup was idle.
    pub(super) fn resume(&mut self, local: &mut LocalState, contacts: &[Contact]) {
        for contact in contacts {
            self.promises.promise(contact.received, local.options(), contact.clock, contact.promise);
            self.end_campaign(local);

            // All peers of an idle primary have its whole log.
            self.held = local.commit();
            self.needed_after = local.commit();
            if let Some(fresh_as_of) = contact.returned {
                self.staleness.prove(fresh_as_of, local.commit(), local.applied());
            }
        }
    }
}
