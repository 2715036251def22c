//! Starts and ends faults. Each fault has a random kind, node and duration, within the limits of the plan.

use super::faults::Fault;
use super::network::{Endpoint, Quality, ZONES};
use super::record::ENGINE_RECOVERED;
use super::time::{MS, SEC, Time, US};
use super::world::{SimulationEvent, World, rate};
use fulcrum_node::event::Event;
use fulcrum_types::{BootId, Fsync, GroupId, Mode, NodeId};

/// The end of a fault.
#[derive(Debug)]
pub enum FaultEnd {
    /// Restores these directed links.
    Mend(Vec<(Endpoint, Endpoint)>),
    /// Restores the network quality of the plan.
    Calm,
    /// Restores the disk speed of the plan.
    Speed(NodeId),
    /// Restores the delay of the plan from the first zone to the second.
    Delay(usize, usize),
}

impl World {
    /// Injects a random fault and schedules the next one.
    pub(super) fn strike(&mut self) {
        if !self.hostile {
            return;
        }
        let drains = self.plan.drains && self.nemesis.percent(25);
        let drawn = if drains { Some(Fault::Drain) } else { self.nemesis.pick(&self.plan.faults) };
        if let Some(fault) = drawn {
            let lasts = self.nemesis.skewed(20 * MS, self.plan.fault_max);
            self.inflict(fault, lasts);
        }
        let pause = self.nemesis.skewed(10 * MS, self.plan.fault_every);
        self.queue.at(self.now + pause, SimulationEvent::Strike);
    }

    fn inflict(&mut self, fault: Fault, lasts: Time) {
        let node = self.victim();
        match fault {
            Fault::Crash => self.crash(node, lasts),
            Fault::CrashAll => self.crash_all(lasts),
            Fault::Wipe => self.wipe(node, lasts),
            Fault::Pause => self.pause(node, lasts),
            Fault::Isolate => self.isolate(node, lasts),
            Fault::Split => self.split(lasts),
            Fault::OneWay => self.partition_one_way(node, lasts),
            Fault::Link => self.partition_link(node, lasts),
            Fault::Storm => self.storm(lasts),
            Fault::DiskStall => self.stall_disk(node, lasts),
            Fault::DiskSlow => self.slow_disk(node, lasts),
            Fault::ClockRate => self.change_rate(node),
            Fault::WallJump => self.jump_wall(node),
            Fault::MetadataOutage => {
                let lasts = self.outage_span(lasts);
                self.metadata_outage(lasts);
            }
            Fault::MetadataPartition => self.partition_metadata(node, lasts),
            Fault::HandOver => self.hand_over(),
            Fault::Drain => self.drain(node, lasts),
            Fault::LostZone => self.lose_zone(node, lasts),
            Fault::OneWayDelay => self.delay_one_way(lasts),
        }
    }

    /// Selects a node: in half of the cases a primary, otherwise any node.
    pub(super) fn victim(&mut self) -> NodeId {
        let any = self.nemesis.one_of(&self.plan.nodes);
        let group = self.any_group();
        let primary = self.newest_configuration(group).primary;
        let primary = primary.filter(|_| self.nemesis.percent(50));
        primary.unwrap_or(any)
    }

    fn any_group(&mut self) -> GroupId {
        let place = self.nemesis.below(self.plan.groups.len() as u64) as usize;
        self.plan.groups[place].group
    }

    pub(super) fn crash(&mut self, node: NodeId, lasts: Time) {
        // If not every write is synced, a crash can lose acknowledged writes. In that case, crash the node only if its
        // groups could tolerate the loss of its disk.
        let may = self.plan.fsync == Fsync::Always || self.may_be_wiped(node);
        if self.hosts[&node].node.is_none() || !may {
            return;
        }
        self.struck(Fault::Crash, || format!("{node}"));
        self.power_off(node, lasts);
        if self.fault_closes_connections() {
            self.close_connections_to(node);
        }
    }

    /// Asks a node to drain and stop, like `SIGTERM`. The node stops after a random delay, even if it has not left the
    /// in-sync sets of its groups by then.
    fn drain(&mut self, node: NodeId, lasts: Time) {
        let may = self.plan.fsync == Fsync::Always || self.may_be_wiped(node);
        if self.hosts[&node].node.is_none() || !may {
            return;
        }
        self.struck(Fault::Drain, || format!("{node}"));
        self.deliver(node, Event::Drain);
        let at = self.now + self.nemesis.skewed(MS, lasts);
        self.queue.at(at, SimulationEvent::Stop(node, self.hosts[&node].boot));
    }

    /// Stops a drained node, unless it has already crashed. The node restarts later, even if the fault phase has ended.
    pub(super) fn stop(&mut self, node: NodeId, boot: BootId) {
        let may = self.plan.fsync == Fsync::Always || self.may_be_wiped(node);
        if !self.hosts[&node].is_running(boot) {
            return;
        }
        let away = if self.hostile { self.plan.fault_max } else { 20 * MS };
        let lasts = self.nemesis.skewed(MS, away);
        if may {
            return self.power_off(node, lasts);
        }
        self.queue.at(self.now + lasts, SimulationEvent::Stop(node, boot));
    }

    fn crash_all(&mut self, lasts: Time) {
        if self.plan.fsync != Fsync::Always {
            return;
        }
        self.struck(Fault::CrashAll, || "all nodes".into());
        for node in self.plan.nodes.clone() {
            let wait = self.nemesis.skewed(MS, lasts);
            self.power_off(node, wait);
        }
    }

    /// A machine loses power and some of its unsynced data. It restarts later.
    pub fn power_off(&mut self, node: NodeId, lasts: Time) {
        self.note_crash_points(node);
        self.note_crash();
        if self.plan.fsync != Fsync::Always {
            self.note_lost_data(node);
        }
        let Some(host) = self.hosts.get_mut(&node) else {
            return;
        };
        let unsynced = host.disk.unsynced();
        let survivors = self.nemesis.below(unsynced as u64 + 1) as usize;
        host.lose_power(survivors);
        // A leaderless replica recovers the writes of a dropped tail, which would hide a missing fsync in every run.
        let may_tear = self.plan.leaderless.is_none() || self.plan.seed % 2 == 1;
        if let Some(engine) = &mut host.engine {
            // The engine decides what survives. A third of its crashes end only the process.
            match engine.recover(self.hostile && self.nemesis.percent(67)) {
                Ok(mirror) => host.disk = mirror,
                Err(error) => return self.fail("storage", format!("{node} cannot recover: {error}")),
            }
            self.record.reached(ENGINE_RECOVERED);
        } else if self.hostile && may_tear && survivors < unsynced {
            // The first lost batch is a torn write, which the node cannot tell from damage to an acknowledged batch.
            host.disk.note_dropped_tail(self.now);
        }
        if host.copy.is_none() {
            host.copy = Some((host.disk.survivor(), host.disk_version));
        }
        if self.nemesis.percent(50) {
            // The machine reboots, so its monotonic clock jumps back. Timestamps from before the reboot may then lie
            // far in the future, or be close enough to look current.
            let behind = self.nemesis.skewed(0, 1_000 * SEC);
            host.clock.reboot(self.now, behind);
        }
        host.off_at = Some(self.now);
        if self.plan.fsync != Fsync::Always {
            host.wiped_in = Some(host.boot);
            self.watch.primaries.forget(node);
        }
        if survivors < unsynced {
            self.record.reached("unsynced batches lost in a crash");
        }
        self.record.event(self.now, &[40, node.0, survivors as u64], || {
            format!("{node} has crashed; {survivors} of {unsynced} unsynced batches survive")
        });
        self.queue.at(self.now + lasts, SimulationEvent::Start(node));
    }

    fn wipe(&mut self, node: NodeId, lasts: Time) {
        if !self.may_be_wiped(node) {
            return;
        }
        self.struck(Fault::Wipe, || format!("{node}"));
        self.wipe_now(node, lasts);
    }

    /// Cuts the given directed links and restores them later. In a quarter of the cases, the links are restored one by
    /// one ("swizzle", as in FoundationDB).
    pub(super) fn partition(&mut self, links: Vec<(Endpoint, Endpoint)>, lasts: Time) {
        let closes = self.fault_closes_connections();
        for (from, to) in &links {
            self.network.partition(*from, *to);
            if closes {
                self.close_connection(*from, *to);
            }
        }
        if !self.nemesis.percent(25) {
            return self.queue.at(self.now + lasts, SimulationEvent::Relief(FaultEnd::Mend(links)));
        }
        for link in links {
            let at = self.now + self.nemesis.range(lasts / 2, lasts);
            self.queue.at(at, SimulationEvent::Relief(FaultEnd::Mend(vec![link])));
        }
    }

    /// Ends a fault.
    pub(super) fn relieve(&mut self, relief: FaultEnd) {
        match relief {
            FaultEnd::Mend(links) => {
                for (from, to) in &links {
                    self.network.mend(*from, *to);
                }
                self.record.event(self.now, &[41, links.len() as u64], || "a partition ends".into());
            }
            FaultEnd::Calm if self.hostile => self.network.quality = self.plan.quality,
            FaultEnd::Calm => {}
            FaultEnd::Delay(from, to) => {
                self.network.zones.delays[from][to] = self.plan.zones.unwrap_or_default().delays[from][to];
            }
            FaultEnd::Speed(node) => {
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.slow = 1;
                }
            }
        }
    }

    /// Pauses a node. Messages wait until it continues.
    pub fn pause(&mut self, node: NodeId, lasts: Time) {
        let until = self.now + lasts;
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.node.is_some()) else {
            return;
        };
        host.paused_until = host.paused_until.max(until);
        self.struck(Fault::Pause, || format!("{node} for {} ms", lasts / MS));
    }

    /// Partitions a node from the other nodes. In some cases, the node is also partitioned from its clients or the
    /// metadata store.
    pub fn isolate(&mut self, node: NodeId, lasts: Time) {
        self.struck(Fault::Isolate, || format!("{node} for {} ms", lasts / MS));
        let one = Endpoint::Node(node);
        let mut others: Vec<Endpoint> =
            self.plan.nodes.iter().filter(|n| **n != node).map(|n| Endpoint::Node(*n)).collect();
        if self.nemesis.percent(30) {
            others.extend(self.outsiders());
        }
        if self.nemesis.percent(30) {
            others.push(Endpoint::Metadata);
        }
        self.partition(others.iter().flat_map(|o| [(one, *o), (*o, one)]).collect(), lasts);
    }

    /// Returns all endpoints that send requests to nodes: clients and coordinators.
    fn outsiders(&self) -> Vec<Endpoint> {
        let clients = self.lanes.len() + self.transactions.clients.len() + self.leaderless.clients();
        let clients = (0..clients as u64).map(Endpoint::Client);
        let coordinators = (0..self.transactions.coordinators.len() as u64).map(Endpoint::Coordinator);
        clients.chain(coordinators).collect()
    }

    fn split(&mut self, lasts: Time) {
        let mut ends: Vec<Endpoint> = self.plan.nodes.iter().map(|n| Endpoint::Node(*n)).collect();
        ends.extend(self.outsiders());
        let side: Vec<bool> = ends.iter().map(|_| self.nemesis.percent(50)).collect();
        let links = links_between(&ends, |a, b| side[a] != side[b]);
        self.struck(Fault::Split, || format!("{side:?} for {} ms", lasts / MS));
        self.partition(links, lasts);
    }

    /// Takes away the zone of `node`. The zone returns after `lasts`.
    fn lose_zone(&mut self, node: NodeId, lasts: Time) {
        let zones = self.network.zones;
        let zone = zones.zone_of(Endpoint::Node(node));
        let is_lost = |process: Endpoint| zones.zone_of(process) == zone;
        self.struck(Fault::LostZone, || format!("zone {zone} for {} ms", lasts / MS));
        if self.nemesis.percent(50) {
            for node in self.plan.nodes.clone().into_iter().filter(|node| is_lost(Endpoint::Node(*node))) {
                self.crash(node, lasts);
            }
            return;
        }
        let nodes = self.plan.nodes.iter().copied().map(Endpoint::Node);
        let ends: Vec<Endpoint> = nodes.chain(self.outsiders()).chain([Endpoint::Metadata]).collect();
        self.partition(links_between(&ends, |a, b| is_lost(ends[a]) != is_lost(ends[b])), lasts);
    }

    fn delay_one_way(&mut self, lasts: Time) {
        let from = self.nemesis.below(ZONES as u64) as usize;
        let to = (from + self.nemesis.range(1, 2) as usize) % ZONES;
        let more = self.nemesis.skewed(50 * MS, 2 * SEC);
        self.network.zones.delays[from][to] += more;
        self.struck(Fault::OneWayDelay, || format!("{} ms from zone {from} to {to} for {} ms", more / MS, lasts / MS));
        self.queue.at(self.now + lasts, SimulationEvent::Relief(FaultEnd::Delay(from, to)));
    }

    fn partition_one_way(&mut self, node: NodeId, lasts: Time) {
        let deaf = self.nemesis.percent(50);
        let one = Endpoint::Node(node);
        let others = self.plan.nodes.iter().filter(|n| **n != node).map(|n| Endpoint::Node(*n));
        let links = others.map(|o| if deaf { (o, one) } else { (one, o) }).collect();
        self.struck(Fault::OneWay, || {
            format!("{node} {} nothing for {} ms", if deaf { "receives" } else { "sends" }, lasts / MS)
        });
        self.partition(links, lasts);
    }

    fn partition_link(&mut self, node: NodeId, lasts: Time) {
        let other = self.nemesis.one_of(&self.plan.nodes);
        if other == node {
            return;
        }
        let (a, b) = (Endpoint::Node(node), Endpoint::Node(other));
        self.struck(Fault::Link, || format!("{node} and {other} for {} ms", lasts / MS));
        self.partition(vec![(a, b), (b, a)], lasts);
    }

    fn storm(&mut self, lasts: Time) {
        let calm = self.plan.quality;
        self.network.quality = Quality {
            loss_ppm: self.nemesis.range(50_000, 500_000) as u32,
            duplicate_ppm: self.nemesis.range(0, 300_000) as u32,
            straggler_ppm: self.nemesis.range(0, 300_000) as u32,
            straggler_max: calm.straggler_max.max(SEC / 2),
            fifo: false,
            ..calm
        };
        self.struck(Fault::Storm, || format!("for {} ms", lasts / MS));
        self.queue.at(self.now + lasts, SimulationEvent::Relief(FaultEnd::Calm));
    }

    /// Stalls a node's disk, which completes no requests for the duration `lasts`.
    pub fn stall_disk(&mut self, node: NodeId, lasts: Time) {
        let until = self.now + lasts;
        if let Some(host) = self.hosts.get_mut(&node) {
            host.stalled_until = host.stalled_until.max(until);
        }
        self.struck(Fault::DiskStall, || format!("{node} for {} ms", lasts / MS));
    }

    fn slow_disk(&mut self, node: NodeId, lasts: Time) {
        let times = self.nemesis.range(2, 50);
        if let Some(host) = self.hosts.get_mut(&node) {
            host.slow = times;
        }
        self.struck(Fault::DiskSlow, || format!("{node} is {times} times slower for {} ms", lasts / MS));
        self.queue.at(self.now + lasts, SimulationEvent::Relief(FaultEnd::Speed(node)));
    }

    fn change_rate(&mut self, node: NodeId) {
        let ppm = rate(&mut self.nemesis, self.plan.rate_ppm);
        if let Some(host) = self.hosts.get_mut(&node) {
            host.clock.set_rate(self.now, ppm);
        }
        self.struck(Fault::ClockRate, || format!("{node} runs at {ppm} ppm"));
    }

    fn jump_wall(&mut self, node: NodeId) {
        if self.plan.clock_steps {
            let offset = self.nemesis.one_of(&[0, 60_000, 7_200_000, 18_000_000]);
            for host in self.hosts.values_mut() {
                host.clock.set_wall_offset(offset);
            }
            return self.struck(Fault::WallJump, || format!("all wall clocks are {offset} ms ahead"));
        }
        let hours = 3_600_000;
        let spans = [100, 1_000, 100_000, hours, 5 * hours];
        let far = self.plan.odd_clocks.contains(&node);
        let span = self.nemesis.one_of(if far { &spans } else { &spans[..2] });
        let offset = rate(&mut self.nemesis, span);
        self.note_wall_error(offset);
        if let Some(host) = self.hosts.get_mut(&node) {
            host.clock.set_wall_offset(offset);
        }
        self.struck(Fault::WallJump, || format!("the wall clock of {node} is {offset} ms off"));
    }

    /// Returns how long an outage of the metadata store lasts. A voting or leaderless group needs the store only to
    /// start. If no group needs the store, half of the outages last until all faults end.
    fn outage_span(&mut self, lasts: Time) -> Time {
        let needs_store = |group| match self.plan.mode_of(group) {
            Mode::Leaderless => self.metadata.read(group).in_sync.is_empty(),
            mode => !mode.is_voting() || self.newest_configuration(group).primary.is_none(),
        };
        if self.plan.groups.iter().any(|plan| needs_store(plan.group)) || self.nemesis.percent(50) {
            return lasts;
        }
        lasts.max(self.plan.safety.saturating_sub(self.now))
    }

    /// Makes the metadata store unreachable from all nodes for the duration `lasts`.
    pub fn metadata_outage(&mut self, lasts: Time) {
        self.metadata.outage_until = self.metadata.outage_until.max(self.now + lasts);
        self.struck(Fault::MetadataOutage, || format!("for {} ms", lasts / MS));
    }

    fn partition_metadata(&mut self, node: NodeId, lasts: Time) {
        let (node_end, store) = (Endpoint::Node(node), Endpoint::Metadata);
        let links = match self.nemesis.below(3) {
            0 => vec![(node_end, store)],
            1 => vec![(store, node_end)],
            _ => vec![(node_end, store), (store, node_end)],
        };
        self.struck(Fault::MetadataPartition, || format!("{node} for {} ms", lasts / MS));
        self.partition(links, lasts);
    }

    fn hand_over(&mut self) {
        let group = self.any_group();
        let configuration = self.newest_configuration(group);
        let (Some(primary), in_sync) = (configuration.primary, configuration.in_sync) else {
            return;
        };
        let to = self.nemesis.pick(&in_sync).map(|m| m.node).filter(|_| self.nemesis.percent(50));
        if self.hosts[&primary].node.is_none() {
            return;
        }
        self.struck(Fault::HandOver, || format!("{group} from {primary} to {to:?}"));
        self.deliver(primary, Event::HandOver { group, to });
        if self.nemesis.percent(50) {
            let lasts = self.nemesis.skewed(20 * MS, self.plan.fault_max);
            let at = self.now + self.nemesis.skewed(US, 20 * MS);
            self.queue.at(at, SimulationEvent::Isolate(primary, lasts));
        }
    }
}

fn links_between(ends: &[Endpoint], apart: impl Fn(usize, usize) -> bool) -> Vec<(Endpoint, Endpoint)> {
    let pairs = (0..ends.len()).flat_map(|a| (0..ends.len()).map(move |b| (a, b)));
    pairs.filter(|(a, b)| a != b && apart(*a, *b)).map(|(a, b)| (ends[a], ends[b])).collect()
}
