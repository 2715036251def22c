//! Keeps the metadata store down from a random stage of a split, after all other faults have ended.
//!
//! Only the slots of that split may wait for the store, and they must still serve `eventual` reads. Every group must
//! serve its other slots. In `raft` and `paxos`, it must do so even after a crash of the parent's primary.

use super::stages::Stage;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time, US};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_types::{GroupId, Level, Mutation, Operation, Query, ReadRequest, WriteOp, WriteRequest};

const PROPERTY: &str = "splits (without the metadata store)";

fn is_delayed_fault(event: &SimulationEvent) -> bool {
    matches!(event, SimulationEvent::Stop(..) | SimulationEvent::EndIteration(..) | SimulationEvent::Swap(_))
}

impl World {
    pub(crate) fn check_split_outage(&mut self) {
        if !self.plan.has(Feature::SplitOutage) {
            return;
        }
        self.heal();
        let due = self.now + self.plan.recovery_limit;
        self.run_under_load(World::is_settled);
        self.has_load &= self.is_settled();
        self.wait("progress (replicas in sync)", due, World::is_settled);
        // A drain or a stall from the time of the faults could still cause a failover that needs the store.
        self.wait("progress (faults end)", due, |world| !world.queue.iter().any(is_delayed_fault));
        self.run_until(self.network.last_arrival().max(self.now) + 200 * MS + 2 * self.plan.travel());
        self.has_load &= self.is_settled();
        self.wait("progress (replicas in sync)", self.now + self.plan.recovery_limit, World::is_settled);

        let mut rng = Feature::SplitOutage.rng(self.plan.seed).fork();
        let Some(parent) = self.begin_split_outage(&mut rng) else { return };

        let can_fail_over =
            self.plan.groups.iter().all(|plan| self.plan.mode_of(plan.group).is_voting() && plan.replicas.len() > 2);
        if let Some(primary) = self.newest_configuration(parent).primary
            && can_fail_over
            && rng.percent(50)
        {
            self.power_off(primary, self.plan.recovery_limit);
        }
        self.run_until(self.now + 300 * MS);
        self.has_load = false;
        // The long outage outlasts the timeouts of the split.
        self.run_until(self.now + rng.one_of(&[0, 0, 6 * SEC]));
        self.probe_without_store(parent);
        self.record.count(Situation::ServedDuringSplitOutage);
        self.set_store_unreachable(false);
    }

    /// Plans a split, and stops the store at one of its stages. Returns the parent, unless the split has ended first.
    pub(crate) fn begin_split_outage(&mut self, rng: &mut Rng) -> Option<GroupId> {
        let stage = rng.one_of(&[Stage::Planned, Stage::Ready, Stage::Sealed, Stage::Forked, Stage::Requested]);
        self.plan_random_split();
        let (parent, child) = self.plan.map.split_plans().map(|(parent, plan)| (parent, plan.child)).next()?;
        let due = self.now + self.plan.recovery_limit;
        while self.failure.is_none() && self.now < due && self.splits.planned[&child].reached.last() < Some(&stage) {
            self.run_until(self.now + 200 * US);
        }
        if !self.plan.map.is_planned(child) {
            return None;
        }
        self.set_store_unreachable(true);
        Some(parent)
    }

    fn probe_without_store(&mut self, parent: GroupId) {
        let due = self.now + self.plan.recovery_limit;
        let level = if self.plan.mode.is_ordered() { self.strongest_level() } else { Level::Session };
        let read = |level, key| Operation::Read(ReadRequest::new(level, Query::get(vec![key])));
        for plan in self.plan.groups.clone() {
            let Some(key) = self.unused_key(plan.group, "probe") else { continue };
            let write = WriteRequest::new(None, vec![WriteOp::new(key.clone(), Mutation::Delete)]);
            self.call_until_served(plan.group, &Operation::Write(vec![write]), due);
            self.call_until_served(plan.group, &read(level, key), due);
        }
        if let Some(key) = self.key_of_planned_child(parent) {
            self.call_until_served(parent, &read(Level::Eventual, key), due);
        }
    }

    fn key_of_planned_child(&self, parent: GroupId) -> Option<Bytes> {
        let keyspace = self.plan.map.keyspace_of(parent)?;
        let slots = &keyspace.scaling.plans.get(&parent)?.slots;
        (0..).map(|number| Bytes::from(format!("probe {number}"))).find(|key| slots.contains(keyspace.slot_of(key)))
    }

    fn call_until_served(&mut self, group: GroupId, operation: &Operation, due: Time) {
        while self.failure.is_none() {
            let node = self.newest_configuration(group).primary.unwrap_or(self.plan.map.replicas(group)[0]);
            let Err(error) = self.call_node(node, group, operation.clone(), SEC + self.plan.travel()) else { return };
            if self.now >= due {
                self.fail(PROPERTY, format!("{node} answers {operation:?} with: {error}\n{}", self.describe()));
            }
            self.run_until(self.now + 100 * MS);
        }
    }
}
