//! One node has the same fault again and again, so that its groups put it on probation.

use super::Fault;
use crate::environment::time::Time;
use crate::plan::features::Feature;
use crate::world::{SimulationEvent, World};
use fulcrum_types::NodeId;

/// The fault of [`Feature::FlappingMembers`].
#[derive(Clone, Copy, Debug)]
pub struct Flapping {
    node: NodeId,
    fault: Fault,
    lasts: Time,
    period: Time,
}

impl World {
    /// Draws the fault. Some are too short for a removal, and others outlast a failover.
    pub(super) fn begin_flapping(&mut self) {
        let mut rng = Feature::FlappingMembers.rng(self.plan.seed).fork();
        let shortest = 5 * self.plan.options.heartbeat.as_nanos() as Time;
        let longest = shortest + self.plan.options.grace.as_nanos() as Time;
        let lasts = rng.range(shortest, longest);
        let flapping = Flapping {
            node: rng.one_of(&self.plan.nodes),
            fault: rng.one_of(&[Fault::Isolate, Fault::Pause, Fault::OneWay, Fault::Link, Fault::DiskStall]),
            lasts,
            period: lasts + rng.range(shortest, longest),
        };
        self.queue.at(flapping.period, SimulationEvent::Flap(flapping));
    }

    /// Injects the fault once, and schedules its repetition.
    pub(crate) fn flap(&mut self, flapping: Flapping) {
        if self.injects_faults {
            self.inject(flapping.fault, flapping.node, flapping.lasts);
            self.queue.at(self.now + flapping.period, SimulationEvent::Flap(flapping));
        }
    }
}
