//! Runs the simulated nodes: their start, timer ticks, event loop iterations and disk writes.

use super::{SimulationEvent, World};
use crate::environment::time::{MS, Time, US};
use crate::faults::lasting::LastingFault;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use fulcrum_node::Cores;
use fulcrum_node::event::{Event, Output};
use fulcrum_replication::ordered::OrderedReplica;
use fulcrum_replication::{Message, Options};
use fulcrum_storage::StorageError;
use fulcrum_types::{BootId, GroupId, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// A node releases its outputs after this many events. The real event loop also does so in the middle of an iteration,
/// but less often.
const RELEASE_EVERY: usize = 8;

impl World {
    /// Starts a machine unless it is running or must stay down.
    pub(super) fn start(&mut self, node: NodeId) {
        if self.hosts[&node].node.is_some() || self.lasting_faults.get(&node) == Some(&LastingFault::Down) {
            return;
        }

        self.check_disk(node);
        self.boots += 1;
        let boot = BootId(self.boots);
        if let Err(reason) = self.boot(node, boot) {
            return self.fail("start", format!("{node} cannot start: {reason}"));
        }

        self.record.event(self.now, &[node.0, boot.0], || format!("{node} starts as incarnation {boot}"));
        self.queue.at(self.now, SimulationEvent::Tick(node, boot));
        for group in self.groups_on(node) {
            self.queue.at(self.now + MS, SimulationEvent::ReadConfiguration(node, boot, group));
        }
    }

    fn boot(&mut self, node: NodeId, boot: BootId) -> Result<(), StorageError> {
        let cores = self.cores();
        let settings = self.plan.settings(node);
        let Some(host) = self.hosts.get_mut(&node) else { return Ok(()) };
        if let (None, Some(create)) = (&host.engine, self.plan.engine) {
            host.engine = Some(create(host.rng.next(), &host.disk)?);
        }

        host.boot(self.now, boot, settings, cores)?;
        self.give_first_metadata(node);
        Ok(())
    }

    /// Returns the factory of a node's protocol cores. They share the options of the plan, except for their mode.
    fn cores(&self) -> Cores {
        let template = self.plan.options.clone();
        let is_replayed = self.plan.splits.is_some() || self.plan.has(Feature::History);
        let tap = is_replayed.then(|| self.splits.entries.clone());
        Box::new(move |options, restored, now| {
            let Options { group, node, mode, mode_change, .. } = options;
            let options = Options { group, node, mode, mode_change, ..template.clone() };
            let core = OrderedReplica::new(options, restored, now);
            match &tap {
                Some(tap) => tap.wrap(group, core),
                None => Box::new(core),
            }
        })
    }

    /// Delivers a tick to a node and schedules the next one.
    pub(super) fn tick(&mut self, node: NodeId, boot: BootId) {
        let host = &self.hosts[&node];
        if !host.is_running(boot) {
            return;
        }

        let interval = host.clock.true_span(self.plan.tick);
        if let Some(engine) = &host.engine {
            engine.run_for(Duration::from_nanos(interval));
        }
        let is_overdue = host.syncing.is_some_and(|(_, since)| self.now - since > self.plan.sync_overdue());
        if !host.inbox.iter().any(|event| matches!(event, Event::Tick { .. })) {
            if self.plan.has(Feature::StarvedNodes) {
                self.deliver(node, Event::Stalls { length: self.stall_length(node) });
            }
            self.deliver(node, Event::Tick { disk_healthy: !is_overdue });
            if is_overdue {
                self.note_overdue_sync(node);
            }
        }

        self.queue.at(self.now + interval, SimulationEvent::Tick(node, boot));
    }

    /// The length of the stalls that a node reports. It grows in steps of 400 ms, and then falls back to zero.
    fn stall_length(&self, node: NodeId) -> Duration {
        let step = if self.injects_faults { (self.now / (400 * MS) + node.0) % 6 } else { 0 };
        self.plan.options.heartbeat * step as u32
    }

    pub(super) fn on_peer_message(&mut self, from: NodeId, to: NodeId, group: GroupId, message: Message) {
        if self.hosts[&to].node.is_none() {
            return;
        }
        let has_outdated_grant = self.plan.has(Feature::LocalReads) && self.note_append(from, to, group, &message);
        self.deliver(to, Event::Peer { from, group, message });
        if has_outdated_grant {
            self.probe_lease(group, to);
        }
    }

    /// Adds an event to a node's inbox, and wakes the node.
    pub(crate) fn deliver(&mut self, node: NodeId, event: Event) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.inbox.push_back(event);
        self.wake(node);
    }

    /// Schedules an iteration of the event loop if there is none.
    pub(super) fn wake(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        if !host.is_busy {
            host.is_busy = true;
            self.queue.at(self.now + host.rng.skewed(US, 200 * US), SimulationEvent::Iteration(node, host.boot));
        }
    }

    /// Starts an iteration of the event loop, which handles all events in the inbox at the same simulated time.
    pub(super) fn begin_iteration(&mut self, node: NodeId, boot: BootId) {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running(boot)) else { return };
        if host.paused_until > self.now {
            return self.queue.at(host.paused_until, SimulationEvent::Iteration(node, boot));
        }

        let now = host.now(self.now);
        let Some(running) = &mut host.node else { return };
        let mut outputs = Vec::new();
        for (number, event) in (1..).zip(host.inbox.drain(..)) {
            self.record.event(self.now, &hashed_values(node, &event), || format!("{node} <- {event:?}"));
            running.handle(now, event);
            if number % RELEASE_EVERY == 0 {
                running.release(now, &mut outputs);
            }
        }

        // The check must see a record before other processes learn of it.
        if !outputs.is_empty() {
            self.check_records_of_node(node);
            self.execute_outputs(node, outputs);
        }
        if !self.stall_iteration(node, boot) {
            self.end_iteration(node, boot);
        }
    }

    /// Sometimes delays the end of an iteration. Returns whether it did.
    fn stall_iteration(&mut self, node: NodeId, boot: BootId) -> bool {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running(boot)) else { return false };
        if !self.injects_faults || !host.rng.ppm(self.plan.iteration_stall_ppm) {
            return false;
        }

        // Most stalls are short. Some last long enough for another node to take over.
        let lease = self.plan.options.lease.as_nanos() as Time;
        let lasts = if host.rng.percent(30) { host.rng.range(lease, 4 * lease) } else { host.rng.skewed(MS, lease) };
        host.stale_clock = Some(host.now(self.now));
        self.note_wall_error(lasts.div_ceil(MS) as i64);
        self.record.count(Situation::IterationStalled);
        self.queue.at(self.now + lasts, SimulationEvent::EndIteration(node, boot));
        true
    }

    /// Ends an iteration of the event loop and executes the node's outputs.
    pub(super) fn end_iteration(&mut self, node: NodeId, boot: BootId) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }
        self.probe_after_stall(node);
        self.handle_late_requests(node);

        let now = self.hosts[&node].now(self.now);
        let mut outputs = Vec::new();
        let running = self.host_mut(node).node.as_mut();
        let has_more_work = running.is_some_and(|running| running.end_iteration(now, &mut outputs));
        if self.plan.has(Feature::CommitNotices) {
            self.send_commit_notices(node, &mut outputs);
        }
        self.check_node(node);
        self.execute_outputs(node, outputs);

        self.begin_sync(node);
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running(boot)) else { return };
        host.is_busy = has_more_work || !host.inbox.is_empty();
        if host.is_busy {
            self.queue.at(self.now + host.rng.skewed(US, 200 * US), SimulationEvent::Iteration(node, boot));
        }
    }

    /// Adds commit notices to the outputs of an iteration, and sets the timer for those that keep waiting.
    fn send_commit_notices(&mut self, node: NodeId, outputs: &mut Vec<Output>) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let now = host.now(self.now).mono;
        let Some(due) = host.node.as_mut().and_then(|running| running.send_commit_notices(now, outputs)) else {
            return;
        };
        if host.wakes_at <= self.now {
            host.wakes_at = self.now + host.clock.true_span(due.since(now).as_nanos() as Time);
            self.queue.at(host.wakes_at, SimulationEvent::Wake(node, host.boot));
        }
    }

    /// Handles the requests that arrived during a stall with the outdated clock reading, as the real event loop can.
    /// The node must check their responses against a fresh reading.
    fn handle_late_requests(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let (Some(stale_clock), Some(running)) = (host.stale_clock.take(), &mut host.node) else { return };

        let is_request = |event: &Event| matches!(event, Event::Request { .. });
        let (requests, others): (VecDeque<Event>, _) = host.inbox.drain(..).partition(is_request);
        host.inbox = others;
        for event in requests {
            self.record.event(self.now, &hashed_values(node, &event), || format!("{node} <- (late) {event:?}"));
            running.handle(stale_clock, event);
        }
    }

    /// Starts to write the next batch if the disk is idle.
    fn begin_sync(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let Some((batch, _)) = host.disk.pending() else { return };
        if host.syncing.is_some_and(|(current, _)| current == batch) {
            return;
        }

        host.syncing = Some((batch, self.now));
        let duration = host.rng.skewed(self.plan.disk.sync_min, self.plan.disk.sync_max) * host.disk_slowdown;
        self.queue.at(host.stalled_until.max(self.now) + duration, SimulationEvent::DiskDone(node, host.boot));
    }

    /// Completes the batch that the disk is writing, unless the disk has stalled or has no space.
    pub(super) fn complete_sync(&mut self, node: NodeId, boot: BootId) {
        let has_space = self.free_bytes(node) > 0;
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running(boot)) else { return };
        if host.stalled_until > self.now {
            return self.queue.at(host.stalled_until, SimulationEvent::DiskDone(node, boot));
        }
        if !has_space {
            return self.queue.at(self.now + 50 * MS, SimulationEvent::DiskDone(node, boot));
        }

        host.syncing = None;
        if let Some(done) = host.complete_batch() {
            self.deliver(node, Event::BatchDone(done));
            self.note_forks(node);
        }
        self.begin_sync(node);
    }
}

/// Returns the values that identify an event in the trace hash. The hash got a message's content when it was sent.
fn hashed_values(node: NodeId, event: &Event) -> [u64; 3] {
    let [first, second] = match event {
        Event::BatchDone(done) => [done.id.0, 0],
        Event::Tick { disk_healthy } => [u64::from(*disk_healthy), 0],
        Event::Peer { from, group, .. } => [from.0, group.0],
        Event::Request { id, .. } => [id.0, 0],
        Event::Configuration { group, configuration } => [group.0, configuration.version.0],
        Event::CasOutcome { group, attempt, .. } => [group.0, attempt.0],
        Event::Answered { call, result } => [call.0, u64::from(result.is_ok())],
        _ => [0, 0],
    };
    [node.0, first, second]
}
