//! Starts and ends random faults. Each fault has a random kind, node and duration, within the limits of the plan.

use super::{Fault, FaultEnd};
use crate::environment::time::{MS, Time, US};
use crate::plan::features::Feature;
use crate::plan::parameters::allowed_rate_ppm;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_types::{GroupId, Mode, NodeId};

const HOUR_MS: u64 = 3_600_000;

impl World {
    pub(crate) fn begin_random_faults(&mut self) {
        if self.plan.has(Feature::FlappingMembers) {
            self.begin_flapping();
        }
        if !self.plan.faults.is_empty() {
            self.queue.at(self.fault_rng.range(0, self.plan.fault_every), SimulationEvent::StartFault);
        }
    }

    /// Injects a random fault and schedules the next one.
    pub(crate) fn start_random_fault(&mut self) {
        if !self.injects_faults {
            return;
        }

        let is_drain = self.plan.has(Feature::Drains) && self.fault_rng.percent(25);
        let fault = if is_drain { Fault::Drain } else { self.fault_rng.one_of(&self.plan.faults) };
        let lasts = self.fault_rng.skewed(20 * MS, self.plan.fault_max);
        let node = self.draw_target();
        self.inject(fault, node, lasts);

        let pause = self.fault_rng.skewed(10 * MS, self.plan.fault_every);
        self.queue.at(self.now + pause, SimulationEvent::StartFault);
    }

    pub(super) fn inject(&mut self, fault: Fault, node: NodeId, lasts: Time) {
        match fault {
            Fault::Crash => self.crash(node, lasts),
            Fault::CrashAll => self.crash_all(lasts),
            Fault::Wipe => self.wipe_if_tolerated(node, lasts),
            Fault::Pause => self.pause(node, lasts),
            Fault::Isolate => self.isolate(node, lasts),
            Fault::Split => self.split(lasts),
            Fault::OneWay => self.partition_one_way(node, lasts),
            Fault::Link => self.partition_link(node, lasts),
            Fault::Storm => self.start_storm(lasts),
            Fault::DiskStall => self.stall_disk(node, lasts),
            Fault::DiskSlow => self.slow_disk(node, lasts),
            Fault::ClockRate => self.change_clock_rate(node),
            Fault::WallJump if self.plan.has(Feature::ClockSteps) => self.step_all_wall_clocks(),
            Fault::WallJump => self.step_wall_clock(node),
            Fault::MetadataOutage => {
                let lasts = self.outage_duration(lasts);
                self.metadata_outage(lasts);
            }
            Fault::MetadataPartition => self.partition_metadata(node, lasts),
            Fault::HandOver => self.hand_over(),
            Fault::Drain => self.drain(node, lasts),
            Fault::LostZone => self.lose_zone(node, lasts),
            Fault::OneWayDelay => self.delay_one_way(lasts),
            Fault::DiskFill => self.fill_disk(node, 0, self.now + lasts),
            Fault::HolderCutOff => self.cut_off_holder(lasts),
            Fault::QuickRestart => self.restart_grantor(),
        }
    }

    /// Counts a fault that took effect, and adds it to the trace.
    pub(super) fn record_fault(&mut self, fault: Fault, describe: impl FnOnce() -> String) {
        self.record.count(fault);
        self.record.event(self.now, &[fault as u64], || format!("FAULT {fault}: {}", describe()));
    }

    pub(crate) fn end_fault(&mut self, end: FaultEnd) {
        match end {
            FaultEnd::Partition(links) => {
                for (from, to) in &links {
                    self.network.restore(*from, *to);
                }
                self.record.event(self.now, &[links.len() as u64], || "a partition ends".into());
            }
            FaultEnd::Storm if self.injects_faults => self.network.quality = self.plan.quality,
            FaultEnd::Storm => {}
            FaultEnd::OneWayDelay(from, to) => {
                self.network.zones.delays[from][to] = self.plan.zones.unwrap_or_default().delays[from][to];
            }
            FaultEnd::DiskSlow(node) => self.host_mut(node).disk_slowdown = 1,
        }
    }

    /// Ends all faults and starts all machines that are off.
    pub fn heal(&mut self) {
        self.injects_faults = false;
        self.network.heal();
        self.network.zones = self.plan.zones.unwrap_or_default();
        self.metadata.heal();
        self.free_disks();
        self.record.event(self.now, &[], || "all faults end".into());

        let rate_ppm = allowed_rate_ppm(&self.plan.options);
        for host in self.hosts.values_mut() {
            host.paused_until = 0;
            host.stalled_until = 0;
            host.disk_slowdown = 1;
            host.clock.set_wall_offset(0);
            host.clock.set_rate(self.now, host.rng.signed(rate_ppm));
            if host.syncing.is_some() {
                self.queue.at(self.now + MS, SimulationEvent::DiskDone(host.id, host.boot));
            }
        }

        for node in &self.plan.nodes {
            self.queue.at(self.now + US, SimulationEvent::Start(*node));
        }
        self.start_coordinators();
    }

    /// Selects a node: in half of the cases a primary, otherwise any node.
    pub(super) fn draw_target(&mut self) -> NodeId {
        let any = self.fault_rng.one_of(&self.plan.nodes);
        let group = self.draw_group();
        let primary = self.newest_configuration(group).primary;
        primary.filter(|_| self.fault_rng.percent(50)).unwrap_or(any)
    }

    pub(super) fn draw_group(&mut self) -> GroupId {
        self.plan.groups[self.fault_rng.index(self.plan.groups.len())].group
    }

    /// Pauses a node. Messages wait until it continues.
    pub fn pause(&mut self, node: NodeId, lasts: Time) {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.node.is_some()) else { return };
        host.paused_until = host.paused_until.max(self.now + lasts);
        self.record_fault(Fault::Pause, || format!("{node} for {} ms", lasts / MS));
    }

    /// Stalls a node's disk, which completes no requests meanwhile.
    pub fn stall_disk(&mut self, node: NodeId, lasts: Time) {
        let until = self.hosts[&node].stalled_until.max(self.now + lasts);
        self.host_mut(node).stalled_until = until;
        self.record_fault(Fault::DiskStall, || format!("{node} for {} ms", lasts / MS));
    }

    fn slow_disk(&mut self, node: NodeId, lasts: Time) {
        let factor = self.fault_rng.range(2, 50);
        self.host_mut(node).disk_slowdown = factor;
        self.record_fault(Fault::DiskSlow, || format!("{node} is {factor} times slower for {} ms", lasts / MS));
        self.queue.at(self.now + lasts, SimulationEvent::EndFault(FaultEnd::DiskSlow(node)));
    }

    fn change_clock_rate(&mut self, node: NodeId) {
        let now = self.now;
        let ppm = self.fault_rng.signed(self.plan.rate_ppm);
        self.host_mut(node).clock.set_rate(now, ppm);
        self.record_fault(Fault::ClockRate, || format!("{node} runs at {ppm} ppm"));
    }

    fn step_all_wall_clocks(&mut self) {
        let offset_ms = self.fault_rng.one_of(&[0, 60_000, 2 * HOUR_MS, 5 * HOUR_MS]);
        for host in self.hosts.values_mut() {
            host.clock.set_wall_offset(offset_ms as i64);
        }
        self.record_fault(Fault::WallJump, || format!("all wall clocks are {offset_ms} ms ahead"));
    }

    fn step_wall_clock(&mut self, node: NodeId) {
        let limits_ms = [100, 1_000, 100_000, HOUR_MS, 5 * HOUR_MS];
        let may_jump_far = self.plan.jumping_clocks.contains(&node);
        let limit_ms = self.fault_rng.one_of(if may_jump_far { &limits_ms } else { &limits_ms[..2] });
        let offset_ms = self.fault_rng.signed(limit_ms);

        self.note_wall_error(offset_ms);
        self.host_mut(node).clock.set_wall_offset(offset_ms);
        self.record_fault(Fault::WallJump, || format!("the wall clock of {node} is {offset_ms} ms off"));
    }

    /// Returns how long an outage of the metadata store lasts. A voting or leaderless group needs the store only to
    /// start. If no group needs the store, half of the outages last until all faults end.
    fn outage_duration(&mut self, lasts: Time) -> Time {
        let needs_store = |group| match self.plan.mode_of(group) {
            Mode::Leaderless => self.metadata.read(group).in_sync.is_empty(),
            mode => !mode.is_voting() || self.newest_configuration(group).primary.is_none(),
        };
        if self.plan.groups.iter().any(|plan| needs_store(plan.group)) || self.fault_rng.percent(50) {
            return lasts;
        }
        lasts.max(self.plan.safety_phase.saturating_sub(self.now))
    }

    /// Makes the metadata store unreachable from all nodes.
    pub(crate) fn metadata_outage(&mut self, lasts: Time) {
        self.metadata.outage_until = self.metadata.outage_until.max(self.now + lasts);
        self.record_fault(Fault::MetadataOutage, || format!("for {} ms", lasts / MS));
    }

    /// Asks a primary to hand over its role. In half of the cases, isolates it within 20 ms.
    fn hand_over(&mut self) {
        let group = self.draw_group();
        let configuration = self.newest_configuration(group);
        let Some(primary) = configuration.primary else { return };
        let successor = self.fault_rng.pick(&configuration.in_sync).map(|member| member.node);
        let to = successor.filter(|_| self.fault_rng.percent(50));
        if self.hosts[&primary].node.is_none() {
            return;
        }

        self.record_fault(Fault::HandOver, || format!("{group} from {primary} to {to:?}"));
        self.deliver(primary, Event::HandOver { group, to });
        if self.fault_rng.percent(50) {
            let lasts = self.fault_rng.skewed(20 * MS, self.plan.fault_max);
            let at = self.now + self.fault_rng.skewed(US, 20 * MS);
            self.queue.at(at, SimulationEvent::Isolate(primary, lasts));
        }
    }
}
