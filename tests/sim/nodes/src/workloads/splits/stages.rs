//! Aims faults at the stages of a split. Most stages last a few milliseconds, so random faults would miss them.

use super::SplitEvent;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_node::event::{Observation, Output};
use fulcrum_node::state_machine::Command;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Entry, GroupId, NodeId, Payload, SplitStep};
use strum::VariantArray;

/// A stage of a split, as the nodes and the metadata store show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Stage {
    /// The map has the plan.
    Planned,
    /// A replica reads from the store, as the leader does before the seal.
    Ready,
    /// The primary sends the seal to its backups. Leaderless groups lack this stage.
    Sealed,
    /// The first fork is on a disk.
    Forked,
    /// The leader asks for the decision.
    Requested,
    /// The store has decided the split.
    Decided,
    /// The first node starts its replica of the child.
    Started,
    /// The child has a primary. Leaderless groups lack this stage.
    Led,
    /// The store has aborted the split.
    Aborted,
}

/// A fault that concerns one split. The *leader* is the parent's primary, or its first replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum SplitFault {
    /// The leader crashes.
    LeaderDies,
    /// Another replica crashes.
    ReplicaDies,
    /// All nodes crash.
    AllDie,
    /// A replica loses its disk.
    DiskLost,
    /// The disk of a replica stalls.
    DiskStalls,
    /// The leader reaches only its clients. In `async`, the group then loses the tail of its log.
    LeaderCutOff,
    /// Another replica reaches only its clients, so it lags and can need a snapshot.
    ReplicaCutOff,
    /// A replica receives nothing from the store, so it keeps an old map.
    OldMap,
    /// No process can reach the metadata store.
    StoreAway,
    /// The map aborts the split, as it does for a change of the replicas.
    Abort,
    /// Placement plans the next split of the parent or the child at once.
    SplitAgain,
}

/// Returns the step of a split in an entry.
pub(super) fn step_in(entry: &Entry) -> Option<SplitStep> {
    let Payload::Command(bytes) = &entry.payload else { return None };
    let Command::Split(step) = Command::is_split(bytes).then(|| Command::decode(bytes))?.ok()? else { return None };
    Some(*step)
}

impl World {
    /// Notes the stage that a node's output shows.
    pub(crate) fn note_stage_of(&mut self, output: &Output) {
        match output {
            Output::ReadConfiguration { group } => {
                let plan = self.plan.map.split_plans().find(|(parent, _)| parent == group);
                if let Some(child) = plan.map(|(_, plan)| plan.child) {
                    self.reach_stage(child, Stage::Ready);
                }
            }
            Output::Send { message: Message { body: Body::Append { entries, .. }, .. }, .. } => {
                for plan in entries.iter().filter_map(|entry| step_in(entry).filter(|step| step.seals)?.plan) {
                    self.reach_stage(plan.child, Stage::Sealed);
                }
            }
            Output::EndSplit { child, configuration: Some(_), .. } => self.reach_stage(*child, Stage::Requested),
            Output::Observed(Observation::ReplicaAdded { group }) => self.reach_stage(*group, Stage::Started),
            Output::Observed(Observation::TookOver { group, .. }) => self.reach_stage(*group, Stage::Led),
            _ => {}
        }
    }

    /// Notes the forks that a node's disk has just stored.
    pub(crate) fn note_forks(&mut self, node: NodeId) {
        for child in self.children_planned_on(node) {
            if self.splits.planned[&child].reached.last() < Some(&Stage::Forked) && self.has_fork(node, child) {
                self.reach_stage(child, Stage::Forked);
            }
        }
    }

    /// Starts the scripted fault or sometimes a random one, when a split first reaches a stage.
    pub(super) fn reach_stage(&mut self, child: GroupId, stage: Stage) {
        let is_new = self.splits.planned.get_mut(&child).is_some_and(|split| split.reached.insert(stage));
        let Some(plan) = self.plan.splits.as_mut().filter(|_| is_new) else { return };
        self.record.event(self.now, &[child.0, stage as u64], || format!("the split of {child} is {stage:?}"));

        let rng = &mut self.splits.rng;
        if plan.script.first().is_some_and(|(due, _)| *due == stage) {
            let (_, fault) = plan.script.remove(0);
            self.schedule_split_event(self.now, SplitEvent::Fault(fault, child, SEC));
        } else if rng.percent(plan.faulty_stages) {
            let at = self.now + rng.skewed(0, 10 * MS);
            let fault = SplitEvent::Fault(rng.one_of(SplitFault::VARIANTS), child, rng.skewed(MS, self.plan.fault_max));
            self.schedule_split_event(at, fault);
        }
        self.aim_relocation(child, stage);
    }

    pub(super) fn hit_split(&mut self, fault: SplitFault, child: GroupId, lasts: Time) {
        if !self.injects_faults {
            return;
        }
        self.record.count(Situation::FaultAtSplitStage);
        self.record.event(self.now, &[fault as u64], || format!("FAULT {fault:?} in the split of {child}"));

        let parent = self.splits.planned[&child].parent;
        let mut replicas = self.plan.map.replicas(parent).to_vec();
        let leader = self.newest_configuration(parent).primary.unwrap_or(replicas[0]);
        let any = self.splits.rng.one_of(&replicas);
        replicas.retain(|node| *node != leader);
        let other = self.splits.rng.pick(&replicas).unwrap_or(leader);

        match fault {
            SplitFault::LeaderDies => self.crash(leader, lasts),
            SplitFault::ReplicaDies => self.crash(other, lasts),
            SplitFault::AllDie => self.crash_all(lasts),
            SplitFault::DiskLost => self.wipe_if_tolerated(any, lasts),
            SplitFault::DiskStalls => self.stall_disk(any, lasts),
            SplitFault::LeaderCutOff => self.cut_off(leader, lasts),
            SplitFault::ReplicaCutOff => self.cut_off(other, lasts),
            SplitFault::OldMap => self.partition(vec![(Endpoint::Metadata, Endpoint::Node(any))], lasts),
            SplitFault::StoreAway => self.metadata_outage(lasts),
            SplitFault::Abort => self.abort_split(child),
            SplitFault::SplitAgain => {
                let group = self.splits.rng.one_of(&[parent, child]);
                self.plan_split(group);
            }
        }
    }

    fn cut_off(&mut self, node: NodeId, lasts: Time) {
        let own = Endpoint::Node(node);
        let others = self.peers_of(node).into_iter().chain([Endpoint::Metadata]);
        self.partition(others.flat_map(|other| [(own, other), (other, own)]).collect(), lasts);
    }
}
