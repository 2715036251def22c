//! Runs the simulated nodes: their startup, timer ticks, event loop iterations, disk writes and crashes.

use super::host::Caller;
use super::lasting_faults::LastingFault;
use super::network::Endpoint;
use super::plan::{GroupPlan, Profile};
use super::record::{RANGE_COMPARED, words_of};
use super::time::{MS, Time, US};
use super::transactions::group_calls::Owner;
use super::transactions::moments::CrashStep;
use super::world::{SimulationEvent, World};
use crate::invariants::durable;
use fulcrum_node::Cores;
use fulcrum_node::event::{Event, Observation, Output, RequestId};
use fulcrum_replication::ordered::{Body, OrderedReplica};
use fulcrum_replication::{Message, Options};
use fulcrum_storage::{MemoryDisk, StorageError};
use fulcrum_types::{Answer, Answered, BootId, Fsync, GroupId, NodeId, Receipt, RequestError, Role};
use std::collections::VecDeque;
use std::time::Duration;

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
        self.record.event(self.now, &[10, node.0, boot.0], || format!("{node} starts as incarnation {boot}"));
        self.queue.at(self.now, SimulationEvent::Tick(node, boot));
        for group in self.groups_on(node) {
            self.queue.at(self.now + MS, SimulationEvent::Lookup(node, boot, group));
        }
    }

    fn boot(&mut self, node: NodeId, boot: BootId) -> Result<(), StorageError> {
        let template = self.plan.options.clone();
        let tap = self.plan.moves.as_ref().map(|_| self.moves.entries.clone());
        let cores: Cores = Box::new(move |options, restored, now| {
            // The keyspaces of a run can have different modes, but share the other options.
            let options = Options {
                group: options.group,
                node: options.node,
                mode: options.mode,
                mode_change: options.mode_change,
                ..template.clone()
            };
            let group = options.group;
            let core = OrderedReplica::new(options, restored, now);
            match &tap {
                Some(tap) => tap.wrap(group, core),
                None => Box::new(core),
            }
        });
        let Some(host) = self.hosts.get_mut(&node) else {
            return Ok(());
        };
        if let (None, Some(create)) = (&host.engine, self.plan.engine) {
            host.engine = Some(create(host.rng.next(), &host.disk)?);
        }
        host.boot(self.now, boot, self.plan.settings(node), cores)?;
        self.give_first_metadata(node);
        Ok(())
    }

    pub(super) fn groups_on(&self, node: NodeId) -> Vec<GroupId> {
        self.plan.groups.iter().filter(|g| g.replicas.contains(&node)).map(|g| g.group).collect()
    }

    /// Delivers a tick to a node and schedules the next one.
    pub(super) fn tick(&mut self, node: NodeId, boot: BootId) {
        let host = &self.hosts[&node];
        if !host.is_running(boot) {
            return;
        }
        let overdue = host.at_disk.is_some_and(|(_, since)| self.now - since > self.plan.sync_overdue());
        let every = host.clock.true_span(self.plan.tick);
        if let Some(engine) = &host.engine {
            engine.run_for(Duration::from_nanos(every));
        }
        let waiting = host.inbox.iter().any(|i| matches!(i, Event::Tick { .. }));
        if !waiting {
            self.deliver(node, Event::Tick { disk_healthy: !overdue });
        }
        self.queue.at(self.now + every, SimulationEvent::Tick(node, boot));
        self.host_drivers(node);
    }

    /// Delivers a message from another replica.
    pub(super) fn peer(&mut self, from: NodeId, to: NodeId, group: GroupId, message: Message) {
        if self.hosts[&to].node.is_some() {
            self.deliver(to, Event::Peer { from, group, message });
        }
    }

    /// Adds an event to a node's inbox. Schedules an iteration of the event loop if there is none.
    pub(super) fn deliver(&mut self, node: NodeId, event: Event) {
        let Some(host) = self.hosts.get_mut(&node) else {
            return;
        };
        host.inbox.push_back(event);
        if !host.busy {
            host.busy = true;
            let at = self.now + host.rng.skewed(US, 200 * US);
            self.queue.at(at, SimulationEvent::Iteration(node, host.boot));
        }
    }

    /// Starts an iteration of the event loop, which handles all events in the inbox at the same simulated time. Some
    /// iterations stall before they end.
    pub(super) fn iterate(&mut self, node: NodeId, boot: BootId) {
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.is_running(boot)) else {
            return;
        };
        if host.paused_until > self.now {
            return self.queue.at(host.paused_until, SimulationEvent::Iteration(node, boot));
        }
        let now = host.now(self.now);
        let inbox = std::mem::take(&mut host.inbox);
        let Some(running) = &mut host.node else {
            return;
        };
        let mut outputs = Vec::new();
        for (number, event) in (1..).zip(inbox) {
            self.record.event(self.now, &words(node, &event), || format!("{node} <- {event:?}"));
            running.handle(now, event);
            // Release the pending outputs after every eighth event. The real event loop also does so in the middle of
            // an iteration, but less often.
            if number % 8 == 0 {
                running.release(now, &mut outputs);
            }
        }
        self.watch_transactions(node);
        self.put_out(node, outputs);
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.is_running(boot)) else {
            return;
        };
        let stalls = self.hostile && host.rng.ppm(self.plan.iteration_stall_ppm);
        if !stalls {
            return self.end_iteration(node, boot);
        }
        let lease = self.plan.options.lease.as_nanos() as Time;
        // Most stalls are short. Some last long enough for another node to take over.
        let span = if host.rng.percent(30) { host.rng.range(lease, 4 * lease) } else { host.rng.skewed(MS, lease) };
        let at = self.now + span;
        host.read_early = Some(now);
        self.note_wall_error(span.div_ceil(MS) as i64);
        self.record.reached("iteration stalled after its read");
        self.queue.at(at, SimulationEvent::EndIteration(node, boot));
    }

    /// Ends an iteration of the event loop and executes the node's outputs.
    pub(super) fn end_iteration(&mut self, node: NodeId, boot: BootId) {
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.is_running(boot)) else {
            return;
        };
        if let (Some(early), Some(running)) = (host.read_early.take(), &mut host.node) {
            // Handle the requests that arrived during the stall with the outdated clock reading, as the real event loop
            // can. The node checks their responses against a fresh clock reading.
            let (late, rest): (VecDeque<Event>, _) =
                std::mem::take(&mut host.inbox).into_iter().partition(|event| matches!(event, Event::Request { .. }));
            host.inbox = rest;
            for event in late {
                self.record.event(self.now, &words(node, &event), || format!("{node} <- (late) {event:?}"));
                running.handle(early, event);
            }
        }
        let now = host.now(self.now);
        let mut outputs = Vec::new();
        let again = host.node.as_mut().is_some_and(|running| running.end_iteration(now, &mut outputs));
        self.watch_node(node);
        if self.crashes_in_iteration(node, CrashStep::Sent) {
            return;
        }
        self.put_out(node, outputs);
        if self.crashes_in_iteration(node, CrashStep::Committed) {
            return;
        }
        self.plan_sync(node);
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.is_running(boot)) else {
            return;
        };
        host.busy = again || !host.inbox.is_empty();
        if host.busy {
            let at = self.now + host.rng.skewed(US, 200 * US);
            self.queue.at(at, SimulationEvent::Iteration(node, boot));
        }
    }

    fn put_out(&mut self, node: NodeId, outputs: Vec<Output>) {
        if self.crashes_before_response(node, &outputs) {
            return;
        }
        for output in outputs {
            self.output(node, output);
        }
    }

    fn output(&mut self, node: NodeId, output: Output) {
        match output {
            Output::Send { to, group, message } => {
                if matches!(&message.body, Body::NodeHeartbeat(h) if h.is_acknowledgement && !h.groups.is_empty()) {
                    self.record.reached("node heartbeat acknowledged");
                }
                self.watch_vote(node, to, group, &message);
                let [a, b, c, d, e, f] = words_of(&message);
                self.record.event(self.now, &[11, node.0, to.0, group.0, a, b, c, d, e, f], || {
                    format!("{node} -> {to} {group} {message:?}")
                });
                let (from_end, to_end) = (Endpoint::Node(node), Endpoint::Node(to));
                self.transmit(from_end, to_end, || {
                    Some(SimulationEvent::Peer { from: node, to, group, message: message.clone() })
                });
            }
            Output::Reply { id, result } => self.send_reply(node, id, result),
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                self.send_swap(node, group, attempt, expected, proposal);
            }
            Output::Call { call, to, operation, deadline } => {
                let host = &self.hosts[&node];
                let span = host.clock.true_span(deadline.as_nanos() as Time);
                let owner = Owner::Node(node, host.boot, call);
                self.ask_group(owner, to, operation, span);
            }
            Output::ReadConfiguration { group } => {
                let boot = self.hosts[&node].boot;
                self.look_up(node, boot, group);
            }
            Output::ReadLease { group, node: of } => self.check_lease(node, group, of),
            Output::RecordDiskVersion { version } => {
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.disk_version = version;
                }
            }
            Output::Observed(observation) => self.observed(node, &observation),
            Output::Fatal { reason } => self.fail("node stopped", format!("{node}: {reason}")),
        }
    }

    /// Returns the disk of `node`, so that the caller can check that it holds the write that `receipt` acknowledges.
    /// Returns `None` if the disk may legitimately lack that write, for example because the disk was wiped.
    fn witness(&self, receipt: &Receipt, node: NodeId) -> Option<&MemoryDisk> {
        let host = self.hosts.get(&node).filter(|h| h.wiped_in.is_none())?;
        // In `async`, a later primary may have discarded the entry.
        let same_epoch = || self.status(receipt.group, node).is_some_and(|s| s.epoch == receipt.epoch);
        let keeps_entry = !self.plan.mode_of(receipt.group).may_lose_writes();
        (keeps_entry || same_epoch()).then_some(&host.disk)
    }

    fn send_reply(&mut self, node: NodeId, id: RequestId, result: Result<Answered, RequestError>) {
        match self.caller(node, id) {
            Some(Caller::Coalesced(number)) => self.answer_coalesced(node, number, result),
            Some(caller) => self.send_reply_to(node, caller, result),
            None => {}
        }
    }

    /// Sends a response to its caller, and checks acknowledgements.
    pub(super) fn send_reply_to(&mut self, node: NodeId, caller: Caller, result: Result<Answered, RequestError>) {
        if let Ok(Answered { answer: Answer::Written(_), receipt }) = &result {
            if self.plan.mode.may_lose_writes() && self.plan.profile != Profile::BeyondBound {
                let verdict = self.watch.acknowledgements.check(receipt.group, receipt.epoch, node);
                self.must("acknowledgements", verdict);
            }
            // Check only 10 % of the responses, because the check reads whole logs.
            if self.plan.fsync == Fsync::Always && receipt.mode.is_ordered() && self.rng.percent(10) {
                let verdict = durable::check(receipt, |n| self.witness(receipt, n));
                self.must("durable", verdict);
            }
        }
        if let Ok(answered) = &result {
            self.check_lease_use(&answered.receipt);
        }
        let to = match caller {
            Caller::Lane(caller) => Endpoint::Client(caller.lane as u64),
            Caller::Leaderless { client, .. } => Endpoint::Client(client as u64),
            Caller::Coalesced(_) => return,
            Caller::GroupCall { number, .. } => match self.transactions.group_calls.asked_from(number) {
                Some(end) => end,
                None => return,
            },
        };
        let from = self.last_hop(Endpoint::Node(node), to);
        self.transmit(from, to, || Some(SimulationEvent::Reply { from: node, caller, result: result.clone() }));
    }

    fn observed(&mut self, node: NodeId, observation: &Observation) {
        self.check_observation(node, observation);
        let what = match observation {
            Observation::RoleChanged { .. } => "role change",
            Observation::TookOver { group, epoch, .. } => {
                self.check_old_lease(*group, node, *epoch);
                "take-over"
            }
            Observation::DivergenceRecorded { group, .. } if self.has_unverified_epoch(*group) => {
                "divergence recorded after an unverified election"
            }
            Observation::CertificateOpened { group, .. } | Observation::DivergenceRecorded { group, .. }
                if self.plan.mode_of(*group).is_voting() =>
            {
                let reason = format!("{node} recorded a loss, but {group} never loses entries: {observation:?}");
                return self.fail("voting", reason);
            }
            Observation::CertificateOpened { .. } => "loss certificate",
            Observation::DivergenceRecorded { .. } => "divergence recorded",
            Observation::SnapshotInstalled { .. } => "snapshot installed",
            Observation::SnapshotStarted { .. } => "snapshot sent",
            Observation::Rebuilding { .. } if self.plan.leaderless.is_some() => {
                return self.fail("storage", format!("{node} has damaged its own data: {observation:?}"));
            }
            Observation::Rebuilding { .. } => "replica rebuilt",
            Observation::RangeCompared { is_equal: true, .. } => RANGE_COMPARED,
            Observation::RangeCompared { .. } => return self.fail("scrub", format!("{node}: {observation:?}")),
            Observation::NewData { .. } => "new data id",
            Observation::DataDiscarded { group } => {
                self.note_discarded(*group, node);
                "data discarded"
            }
            Observation::MembersLostData { .. } => "leaderless group stopped",
            Observation::LockWaited { timed_out: true, .. } => "lock timeout",
            Observation::LockWaited { timed_out: false, .. } => "lock wait",
            Observation::TransactionResolved { on_its_own: true, .. } => "in-doubt transaction resolved by its group",
            Observation::InvalidAbort { group, id } => {
                let reason = format!("{node} received an abort of {id}, but {group} has committed it");
                return self.fail("transactions (contradicted)", reason);
            }
            _ => return,
        };
        self.record.reached(what);
        self.record.event(self.now, &[12, node.0], || format!("{node}: {observation:?}"));
    }

    /// Checks the invariants of a node's ordered replicas.
    fn watch_node(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let Some(running) = host.node.as_ref().filter(|_| self.plan.leaderless.is_none()) else {
            return;
        };
        let now = host.now(self.now);
        let mut verdict = match running.status().stopped.first_key_value() {
            Some((group, reason)) => Err(format!("{node} stopped {group}: {reason}")),
            None => Ok(()),
        };
        let mut votes = Ok(());
        let is_ordered = |plan: &&GroupPlan| self.plan.mode_of(plan.group).is_ordered();
        for plan in self.plan.groups.iter().filter(is_ordered) {
            let (Ok(()), Some(status)) = (&verdict, running.group_status(plan.group, now)) else {
                continue;
            };
            verdict = self.watch.primaries.check(plan.group, node, host.boot, &status);
            if status.version.is_assigned_by_group() {
                match self.watch.voting.check(plan.group, node, &status) {
                    Ok(event) => event.into_iter().for_each(|event| self.record.voting(event)),
                    Err(reason) => votes = Err(reason),
                }
            }
        }
        self.must("primaries", verdict);
        self.must("voting", votes);
        self.watch_transactions(node);
    }

    /// Starts to write the next batch if the disk is idle.
    fn plan_sync(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get_mut(&node) else {
            return;
        };
        let Some((id, _)) = host.disk.pending() else {
            return;
        };
        if host.at_disk.is_some_and(|(at, _)| at == id) {
            return;
        }
        host.at_disk = Some((id, self.now));
        let takes = host.rng.skewed(self.plan.disk.sync_min, self.plan.disk.sync_max) * host.slow;
        let at = host.stalled_until.max(self.now) + takes;
        self.queue.at(at, SimulationEvent::DiskDone(node, host.boot));
    }

    /// Completes the batch that the disk is writing, unless the disk has stalled.
    pub(super) fn disk_done(&mut self, node: NodeId, boot: BootId) {
        let Some(host) = self.hosts.get_mut(&node).filter(|h| h.is_running(boot)) else {
            return;
        };
        if host.stalled_until > self.now {
            return self.queue.at(host.stalled_until, SimulationEvent::DiskDone(node, boot));
        }
        host.at_disk = None;
        if let Some(done) = host.complete_batch() {
            self.deliver(node, Event::BatchDone(done));
        }
        self.plan_sync(node);
    }

    /// Records in the run's statistics what a node is doing just before it crashes, such as syncing its disk or
    /// sending a snapshot.
    pub(super) fn note_crash_points(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let Some(running) = &host.node else {
            return;
        };
        let mut points = Vec::new();
        let now = host.now(self.now);
        points.push(if host.at_disk.is_some() { "during a sync" } else { "with an idle disk" });
        for plan in &self.plan.groups {
            let Some(status) = running.group_status(plan.group, now) else {
                continue;
            };
            points.push(match (status.role, status.ready) {
                (Role::Primary, true) => "as primary",
                (Role::Primary, false) => "as primary during takeover",
                (Role::Backup, _) => "as backup",
                (Role::Learner, _) => "as learner",
                (Role::Peer, _) => "as peer",
            });
            if status.peers.iter().any(|p| p.snapshot) {
                points.push("while sending a snapshot");
            }
        }
        points.into_iter().for_each(|point| self.record.crash_point(point));
        self.note_rows_of_node(node);
    }
}

/// Returns the values that identify an event in the trace hash.
fn words(node: NodeId, event: &Event) -> [u64; 4] {
    let (kind, a, b) = match event {
        Event::BatchDone(done) => (0, done.id.0, 0),
        Event::Tick { disk_healthy } => (1, u64::from(*disk_healthy), 0),
        Event::Peer { from, group, message } => {
            (2, from.0, words_of(message).into_iter().fold(group.0, |h, w| h.wrapping_mul(31).wrapping_add(w)))
        }
        Event::Request { id, .. } => (3, id.0, 0),
        Event::Configuration { group, configuration } => (4, group.0, configuration.version.0),
        Event::CasOutcome { group, attempt, .. } => (5, group.0, attempt.0),
        Event::Answered { call, result } => (7, call.0, u64::from(result.is_ok())),
        _ => (6, 0, 0),
    };
    [node.0, kind, a, b]
}
