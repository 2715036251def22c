//! The replica's place in the group's configuration.
//!
//! A replica that has taken over the data adds itself to `in_sync` by compare-and-swap. Placement removes it. The
//! replica keeps its last configuration on disk, so it serves after a restart without reading the configuration again.
//!
//! A removed replica can have the only copy of a write. It stays until the remaining replicas have all its writes,
//! or no longer accept them.
//!
//! A change of the configuration has three steps, and only one change runs at a time:
//!
//! 1. `propose` asks for an fsync, so that a crash cannot lose the data on which the change relies.
//! 2. `send_proposal` starts the compare-and-swap in the metadata store when the fsync has completed.
//! 3. `on_proposal_outcome` adopts the configuration that the store has afterwards.

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::event::{Observation, Output};
use crate::log::{ReplicaFault, durability};
use fulcrum_replication::leaderless::{Input, Options, Status};
use fulcrum_replication::{CasId, CasOutcome, HardState, LogChange};
use fulcrum_storage::{BatchId, Durability};
use fulcrum_types::{ConfigVersion, DataId, Epoch, GroupConfiguration, GroupId, Member, Mono, NodeId, Now};
use std::time::Duration;

/// What a replica knows about its membership.
pub(super) struct Membership {
    group: GroupId,
    data: DataId,
    /// The newest known configuration.
    configuration: GroupConfiguration,
    /// Whether a configuration has arrived from the metadata store since the replica started.
    is_confirmed: bool,
    /// The next compare-and-swap, and the storage batch that it waits for.
    proposal: Option<(BatchId, GroupConfiguration)>,
    /// The compare-and-swap in flight.
    attempt: Option<CasId>,
    hand_over: HandOver,
}

/// The progress of a removed replica in passing its writes to the remaining members.
#[derive(Default)]
struct HandOver {
    /// Since when this replica has been removed and has reached all members, and `backlog` has not changed.
    stalled_since: Option<Mono>,
    /// The number of this replica's writes that the members lacked at the last check.
    backlog: u64,
    /// The members have all writes, or no longer accept them.
    is_finished: bool,
}

impl Membership {
    pub(super) fn new(group: GroupId, data: DataId, configuration: GroupConfiguration) -> Self {
        debug_assert_ne!(data, DataId::ZERO, "a running replica needs a data id");
        let hand_over = HandOver::default();
        Self { group, data, configuration, is_confirmed: false, proposal: None, attempt: None, hand_over }
    }

    pub(super) fn data(&self) -> DataId {
        self.data
    }

    pub(super) fn configuration(&self) -> &GroupConfiguration {
        &self.configuration
    }

    /// Starts to add this replica to the in-sync set.
    pub(super) fn admit_self(&mut self, node: &mut NodeContext) {
        let me = Member::new(node.io.node, self.data);
        let known = &self.configuration;
        if known.has_member(me) {
            return;
        }

        let mut proposal = known.clone();
        proposal.in_sync.retain(|member| member.node != me.node);
        proposal.in_sync.push(me);
        proposal.in_sync.sort_unstable();
        self.propose(node, proposal);
    }

    /// Starts to remove this replica from the in-sync set of the configuration `version`.
    pub(super) fn remove_self(&mut self, node: &mut NodeContext, version: ConfigVersion) {
        let mut proposal = self.configuration.clone();
        if proposal.version == version {
            proposal.in_sync.retain(|member| member.node != node.io.node);
            self.propose(node, proposal);
        }
    }

    /// Starts to replace all members of the configuration `version`, after they have lost their data.
    pub(super) fn begin_timeline(
        &mut self,
        node: &mut NodeContext,
        version: ConfigVersion,
        epoch: Epoch,
        in_sync: Vec<Member>,
    ) {
        let known = self.configuration.clone();
        if known.version == version {
            self.propose(node, GroupConfiguration { epoch, in_sync, ..known });
        }
    }

    /// Syncs the replica's data, whatever the keyspace's `fsync` is. [`Self::send_proposal`] then continues.
    fn propose(&mut self, node: &mut NodeContext, proposal: GroupConfiguration) {
        let is_busy = self.proposal.is_some() || self.attempt.is_some();
        // A replica joins only while placement wants it, and leaves only while placement does not.
        let follows_placement = proposal.replicas.contains(&node.io.node) == proposal.is_in_sync(node.io.node);
        if !is_busy && follows_placement {
            self.proposal = Some((node.io.store.require(Durability::Synced), proposal));
        }
    }

    /// Starts the compare-and-swap that has waited for the storage batch `done`.
    pub(super) fn send_proposal(&mut self, node: &mut NodeContext, done: BatchId) {
        let Some((_, proposal)) = self.proposal.take_if(|(batch, _)| *batch <= done) else {
            return;
        };

        debug_assert!(self.attempt.is_none(), "only one change of the configuration may run");

        // The id is unique on this node, because the outcome can arrive after the replica was opened again.
        let attempt = CasId(node.next_internal_id().0);
        node.emit(Output::CompareAndSwap { group: self.group, attempt, expected: proposal.store_version(), proposal });
        self.attempt = Some(attempt);
    }

    pub(super) fn awaits_batch(&self) -> bool {
        self.proposal.is_some()
    }

    /// Reads the configuration if it is outdated, and decides whether a removed replica may be deleted.
    pub(super) fn check(&mut self, node: &mut NodeContext, now: Mono, status: &Status, options: &Options) {
        // Read the configuration after a start, and whenever a peer or the cluster map suggests a newer one.
        let known = &self.configuration;
        // The two lists can differ in their order.
        let is_known = |placed: &[NodeId]| {
            placed.len() == known.replicas.len() && placed.iter().all(|replica| known.replicas.contains(replica))
        };
        let differs_from_map = node.map.as_ref().is_some_and(|map| !is_known(map.replicas(self.group)));
        if !self.is_confirmed || status.version > known.version || differs_from_map {
            node.emit(Output::ReadConfiguration { group: self.group });
        }

        // The members stop fetching the writes of a removed replica after `hand_over_within` without progress.
        let is_removed =
            self.is_confirmed && !known.replicas.contains(&node.io.node) && !known.is_in_sync(node.io.node);
        let stalled_for = self.hand_over.update_stall(now, status, is_removed);
        let is_refused = stalled_for > 2 * options.hand_over_within;
        let is_done = is_removed && (status.handed_over || is_refused);

        // Report once that the replica gives up writes which the members have not fetched.
        if is_done && !self.hand_over.is_finished && !status.handed_over {
            node.observe(Observation::DataDiscarded { group: self.group });
        }
        self.hand_over.is_finished = is_done;
    }
}

impl HandOver {
    /// Records the current backlog. Returns for how long the members have answered but fetched nothing.
    fn update_stall(&mut self, now: Mono, status: &Status, is_removed: bool) -> Duration {
        let members = status.peers.iter().filter(|peer| peer.in_sync);
        let reaches_members = members.clone().all(|peer| peer.reachable);
        let backlog = members.map(|peer| peer.backlog).fold(0, u64::saturating_add);

        // The stall lasts while the backlog stays the same.
        let since = match self.stalled_since {
            Some(since) if backlog == self.backlog => since,
            _ => now,
        };
        self.backlog = backlog;
        self.stalled_since = if is_removed && reaches_members { Some(since) } else { None };
        now.since(since)
    }
}

impl LeaderlessService {
    /// Stores the data id, and passes the stored configuration to the core.
    pub(super) fn resume_membership(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.store_membership(node)?;
        // An empty in-sync set tells the core that the group has no data yet. That may have changed since.
        if self.membership.configuration.in_sync.is_empty() {
            return Ok(());
        }
        self.step(node, now, Input::SavedConfiguration(self.membership.configuration.clone()))
    }

    fn store_membership(&mut self, node: &mut NodeContext) -> Result<(), ReplicaFault> {
        let state = HardState {
            data: self.membership.data,
            configuration: self.membership.configuration.clone(),
            ..HardState::default()
        };
        self.storage.change(&mut node.io.store, &LogChange::HardState(state))?;
        node.io.store.require(durability(self.keyspace.options.fsync));
        Ok(())
    }

    /// Handles a configuration from the metadata store. It may be outdated or repeated.
    pub(super) fn adopt(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        configuration: GroupConfiguration,
    ) -> Result<(), ReplicaFault> {
        let known = self.membership.configuration.version;
        if configuration.version < known {
            return Ok(());
        }

        self.membership.is_confirmed = true;
        if configuration.version > known {
            self.membership.configuration = configuration.clone();
            self.membership.hand_over.is_finished = false;
            self.store_membership(node)?;
        }

        self.step(node, now, Input::Configuration(configuration))
    }

    /// Handles the outcome of a compare-and-swap. After an unknown outcome, the core asks for another attempt.
    pub(super) fn on_proposal_outcome(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        attempt: CasId,
        outcome: CasOutcome,
    ) -> Result<(), ReplicaFault> {
        self.membership.attempt.take_if(|pending| *pending == attempt);
        match outcome {
            CasOutcome::Won(configuration) => {
                if configuration.is_in_sync(node.io.node) {
                    node.observe(Observation::Admitted { group: self.id, node: node.io.node });
                }
                self.adopt(node, now, configuration)
            }
            CasOutcome::Lost(configuration) => self.adopt(node, now, configuration),
            CasOutcome::Unknown => Ok(()),
        }
    }

    /// Whether the replica was removed and has no write that it can still pass to the group.
    pub(crate) fn has_handed_over(&self) -> bool {
        self.membership.hand_over.is_finished
    }
}
