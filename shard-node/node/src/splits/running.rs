//! One split at one replica of its parent. [The module above](super) has the protocol.

mod leaderless;

use super::early_messages::EarlyMessages;
use crate::context::{ForkId, NodeContext};
use crate::event::{Observation, Output};
use crate::log::ReplicaFault;
use crate::replicas::HostedReplica;
use crate::timers::{
    PREPARE_SPLIT_WITHIN, REPORT_SPLIT_EVERY, SEAL_FOR, SPLIT_REPORT_FOR, SPLIT_RETRY_AFTER, STORE_RESPONSE_FOR,
};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::leaderless::Clock;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, Member, Mono, NodeId, Now, SplitPlan, codec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far a replica is with a split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    Preparing,
    Ready,
    Forked(ForkId),
}

/// The content of a [`Body::Split`].
#[derive(Serialize, Deserialize)]
struct Report {
    child: GroupId,
    stage: Stage,
    /// The writes that a leaderless replica had when it sealed.
    sealed_clock: Option<Clock>,
}

/// A planned split, as one replica of its parent sees it.
pub(super) struct RunningSplit {
    parent: GroupId,
    plan: SplitPlan,
    replicas: Vec<NodeId>,
    /// The last report of each replica, including this one, with the time of its arrival.
    stages: BTreeMap<NodeId, (Stage, Mono)>,
    /// See [`Report::sealed_clock`].
    sealed_clocks: BTreeMap<NodeId, Clock>,
    early_messages: EarlyMessages,
    planned_at: Mono,
    /// When this replica began to seal or to fork.
    sealed_at: Option<Mono>,
    /// When the metadata store last returned the parent's configuration.
    heard_store_at: Option<Mono>,
    /// That response has arrived in this iteration of the event loop.
    is_response_new: bool,
    /// Whether this replica has asked the metadata store to decide the split.
    has_requested_decision: bool,
    is_abandoned: bool,
    next_report: Mono,
    /// The earliest time of the next request to the metadata store.
    next_request: Mono,
}

impl RunningSplit {
    pub(crate) fn new(parent: GroupId, plan: SplitPlan, replicas: &[NodeId], now: Mono) -> Self {
        Self {
            parent,
            plan,
            replicas: replicas.to_vec(),
            stages: BTreeMap::new(),
            sealed_clocks: BTreeMap::new(),
            early_messages: EarlyMessages::default(),
            planned_at: now,
            sealed_at: None,
            heard_store_at: None,
            is_response_new: false,
            has_requested_decision: false,
            is_abandoned: false,
            next_report: now,
            next_request: now,
        }
    }

    pub(super) fn child(&self) -> GroupId {
        self.plan.child
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    pub(super) fn early_messages(&mut self) -> &mut EarlyMessages {
        &mut self.early_messages
    }

    /// Records a peer's stage. A fork is final, so a delayed report cannot replace it.
    pub(super) fn note_report(&mut self, now: Mono, from: NodeId, bytes: &[u8]) {
        let Ok(Report { child, stage, sealed_clock }) = codec::decode(bytes) else { return };
        if child == self.plan.child && self.replicas.contains(&from) && self.fork_of(from).is_none() {
            self.stages.insert(from, (stage, now));
            self.sealed_clocks.extend(sealed_clock.map(|clock| (from, clock)));
        }
    }

    pub(super) fn note_store_response(&mut self, now: Mono) {
        self.heard_store_at = Some(now);
        self.is_response_new = true;
    }

    /// Ends a split that `map` has decided or aborted.
    pub(super) fn end(self, node: &mut NodeContext, now: Mono, map: &ClusterMap) {
        let child = self.plan.child;
        node.forks.finish(&mut node.io.store, child);
        debug_assert!(!self.has_requested_decision || self.sealed_at.is_some(), "a decision must follow a seal");
        if self.has_requested_decision
            && map.groups().contains_key(&child)
            && let Some(sealed_at) = self.sealed_at
        {
            node.observe(Observation::SplitDecided { group: self.parent, child, took: now.since(sealed_at) });
        }
    }

    /// Takes the steps that are possible now.
    pub(super) fn advance(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        replica: &mut HostedReplica,
    ) -> Result<(), ReplicaFault> {
        debug_assert!(!self.is_abandoned, "an abandoned split must neither seal nor be decided");
        debug_assert!(self.replicas.contains(&node.io.node), "only a replica of the parent takes part");
        if node.forks.has_begun(self.plan.child) {
            self.sealed_at.get_or_insert(now.mono);
        }
        self.exchange_writes(node, now, replica)?;
        self.report(node, now, replica);
        if !replica.leads_split(node) {
            return Ok(());
        }

        if self.sealed_at.is_none() {
            if !self.may_seal(node, now.mono) {
                return Ok(());
            }
            self.sealed_at = Some(now.mono);
            self.next_request = now.mono;
        }
        if let Some(configuration) = self.first_configuration(node.io.node, replica.keyspace()) {
            debug_assert!(node.forks.durable(&node.io.store, self.plan.child).is_some(), "a decision needs this fork");
            debug_assert!(
                configuration.primary.is_none_or(|node| configuration.is_in_sync(node)),
                "a primary needs a fork"
            );
            self.has_requested_decision = true;
            self.request_end(node, now.mono, Some(configuration));
            return Ok(());
        }

        // The peers of a leaderless replica seal when they get its report.
        replica.seal(node, now, self.plan);
        self.exchange_writes(node, now, replica)?;
        self.report(node, now, replica);
        Ok(())
    }

    /// Reports the stage of this replica at an interval, and a new fork at once.
    fn report(&mut self, node: &mut NodeContext, now: Now, replica: &HostedReplica) {
        let own = node.io.node;
        let child = self.plan.child;
        let fork = node.forks.durable(&node.io.store, child);
        if now.mono < self.next_report && fork == self.fork_of(own) {
            return;
        }
        self.next_report = now.mono + REPORT_SPLIT_EVERY;

        debug_assert!(fork.is_none() || self.sealed_at.is_some(), "a fork must follow a seal");
        let stage = match fork {
            Some(fork) => Stage::Forked(fork),
            None if self.sealed_at.is_some() => Stage::Ready,
            None if replica.may_split(now, &self.plan) && node.io.store.prepare_fork(self.parent) => Stage::Ready,
            None => Stage::Preparing,
        };
        let sealed_clock = self.sealed_clocks.get(&own).cloned();
        let report = codec::encode(&Report { child, stage: stage.clone(), sealed_clock });
        for &peer in self.replicas.iter().filter(|peer| **peer != own) {
            node.notify_peer(peer, self.parent, Body::Split(report.clone()));
        }
        self.stages.insert(own, (stage, now.mono));
    }

    /// Whether all replicas are ready, and the metadata store has just responded. Asks the store if necessary.
    fn may_seal(&mut self, node: &mut NodeContext, now: Mono) -> bool {
        if self.first_unready(now).is_some() {
            return false;
        }
        // A slow iteration must not miss its own response.
        let lifetime = if self.is_response_new { SPLIT_RETRY_AFTER } else { STORE_RESPONSE_FOR };
        let hears_store = self.heard_store_at.is_some_and(|heard| now.since(heard) <= lifetime);
        if !hears_store {
            self.request(node, now, Output::ReadConfiguration { group: self.parent });
        }
        hears_store
    }

    /// The stage of a replica, unless that replica has fallen silent.
    fn recent_stage(&self, replica: NodeId, now: Mono) -> Option<&Stage> {
        let (stage, received) = self.stages.get(&replica)?;
        (now.since(*received) <= SPLIT_REPORT_FOR).then_some(stage)
    }

    fn first_unready(&self, now: Mono) -> Option<NodeId> {
        self.replicas.iter().copied().find(|replica| self.recent_stage(*replica, now) != Some(&Stage::Ready))
    }

    pub(super) fn fork_of(&self, replica: NodeId) -> Option<ForkId> {
        match self.stages.get(&replica)? {
            (Stage::Forked(fork), _) => Some(*fork),
            _ => None,
        }
    }

    /// Returns the child's configuration once all replicas have forked. An `async` failover or a forced start can
    /// replace the seal, so their positions can differ.
    fn first_configuration(&self, leader: NodeId, keyspace: &Keyspace) -> Option<GroupConfiguration> {
        let position = self.fork_of(leader)?.position;
        let mut in_sync = Vec::new();
        for &replica in &self.replicas {
            let fork = self.fork_of(replica).filter(|fork| fork.position == position)?;
            in_sync.push(Member::new(replica, fork.data));
        }
        in_sync.sort_unstable();

        let mut configuration = GroupConfiguration {
            in_sync,
            replicas: self.replicas.clone(),
            epoch: position.epoch,
            mode_change: keyspace.alteration.mode_change,
            ..GroupConfiguration::default()
        };
        if !keyspace.is_leaderless() {
            configuration.epoch = position.epoch.next();
            configuration.primary = Some(self.first_primary(leader, keyspace));
        }
        if configuration.mode(keyspace.initial_mode()).is_voting() {
            configuration.version = ConfigVersion::first_of(configuration.epoch);
        }
        Some(configuration)
    }

    /// The replicas take turns, because one node would otherwise lead all groups after a scale. The parent's primary
    /// is already in the primary zone, if the keyspace has one.
    fn first_primary(&self, leader: NodeId, keyspace: &Keyspace) -> NodeId {
        if keyspace.options.primary_zone.is_some() {
            return leader;
        }
        let next = self.replicas.get(self.plan.child.first_candidate(self.replicas.len()));
        next.copied().unwrap_or(leader)
    }

    /// Ends an iteration of the event loop. Asks for the abort of a split that has stalled.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Mono) {
        self.is_response_new = false;
        if !self.is_abandoned
            && let Some(reason) = self.reason_to_abandon(node, now)
        {
            self.abandon(node, reason);
        }
        if self.is_abandoned {
            self.request_end(node, now, None);
        }
    }

    fn reason_to_abandon(&self, node: &NodeContext, now: Mono) -> Option<String> {
        const NO_STORE: &str = "the metadata store or the group's primary does not respond";
        if node.forks.has_failed(&node.io.store, self.plan.child) {
            return Some("this node cannot store its fork".into());
        }
        let lacks_room = |replica: &&NodeId| self.fork_of(**replica).is_none() && node.room_of(**replica).is_full();
        if let Some(replica) = self.replicas.iter().find(lacks_room) {
            return Some(format!("the disk of {replica} is full"));
        }
        let Some(sealed_at) = self.sealed_at else {
            let reason = || self.first_unready(now).map_or(NO_STORE.into(), |node| format!("{node} is not ready"));
            return (now.since(self.planned_at) > PREPARE_SPLIT_WITHIN).then(reason);
        };

        let is_late = now.since(sealed_at) > SEAL_FOR;
        let is_slow = now.since(sealed_at) > SPLIT_REPORT_FOR;
        let mut awaited = self.replicas.iter().filter(|replica| self.fork_of(**replica).is_none());
        match awaited.find(|replica| is_late || (is_slow && self.recent_stage(**replica, now).is_none())) {
            Some(replica) => Some(format!("{replica} has not forked in time")),
            None => is_late.then(|| NO_STORE.into()),
        }
    }

    pub(crate) fn abandon(&mut self, node: &mut NodeContext, reason: String) {
        debug_assert!(!self.is_abandoned, "a split is abandoned only once");
        self.is_abandoned = true;
        node.observe(Observation::SplitAbandoned { group: self.parent, reason });
    }

    fn request_end(&mut self, node: &mut NodeContext, now: Mono, configuration: Option<GroupConfiguration>) {
        self.request(node, now, Output::EndSplit { parent: self.parent, child: self.plan.child, configuration });
    }

    /// Sends a request to the metadata store, unless the previous one may still be in flight.
    fn request(&mut self, node: &mut NodeContext, now: Mono, request: Output) {
        if now >= self.next_request {
            self.next_request = now + SPLIT_RETRY_AFTER;
            node.emit(request);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeSettings;
    use fulcrum_cluster::keyspace::KeyspaceOptions;
    use fulcrum_cluster::map::{ClusterId, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_storage::{BatchDone, MemoryDisk, Store};
    use fulcrum_test_support::encodings::Encodings;
    use fulcrum_types::{BootId, DataId, LogPosition, Mode, SlotSet};
    use std::sync::Arc;

    const REPLICAS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn split_at(stages: [Stage; 2]) -> RunningSplit {
        let child = GroupId(2);
        let mut split = RunningSplit::new(GroupId(1), SplitPlan { child, slots: SlotSet::ALL }, &REPLICAS, Mono(0));
        for (from, stage) in REPLICAS.into_iter().zip(stages) {
            split.note_report(Mono(0), from, &codec::encode(&Report { child, stage, sealed_clock: None }));
        }
        split
    }

    #[test]
    fn a_response_of_the_store_allows_a_seal_until_the_end_of_a_slow_iteration() {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_: BatchDone| {}));
        let mut node = NodeContext::new(NodeSettings::new(REPLICAS[0]), BootId(1), Store::new(Box::new(backend)));
        let mut split = split_at([Stage::Ready, Stage::Ready]);
        split.note_store_response(Mono(0));

        let now = Mono(0) + 5 * STORE_RESPONSE_FOR;
        assert!(split.may_seal(&mut node, now));
        split.end_iteration(&mut node, now);
        assert!(!split.may_seal(&mut node, now));
    }

    #[test]
    fn forks_from_before_and_after_a_forced_start_allow_no_decision() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(REPLICAS[0], NodeInfo::new("127.0.0.1:1"));
        let id = map.add_keyspace("a", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        let forked = |epoch| Stage::Forked(ForkId { position: LogPosition::new(epoch, 7), data: DataId(1) });

        for (epoch, is_decided) in [(1, true), (2, false)] {
            let split = split_at([forked(1), forked(epoch)]);
            assert_eq!(split.first_configuration(REPLICAS[0], &map.keyspaces()[&id]).is_some(), is_decided);
        }
    }

    #[test]
    fn a_report_matches_the_golden_file() {
        Encodings::default().with::<Report>("Report").assert_golden(env!("CARGO_MANIFEST_DIR"), "split-report");
    }
}
