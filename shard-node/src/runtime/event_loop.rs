//! The event loop: one task that owns the node.
//!
//! Each iteration takes the events and some requests from the inbox, passes them to the node, and runs its outputs.
//! Events that arrive meanwhile go into the next iteration. Requests that arrive together therefore share a log write,
//! one message to each peer, and an fsync. The number of fsyncs does not grow with the number of groups.
//!
//! The services run on the same thread as the event loop. The loop sleeps while the services decode and submit
//! requests, and wakes once for all these requests.

use crate::runtime::disk_watch::DiskWatch;
use crate::runtime::effects::Effects;
use crate::runtime::inbox::{Inbox, InboxBatch, Notice, Submission};
use crate::runtime::inquiry::{Inquiry, NodeHealth, ProbedState};
use crate::telemetry::metrics::{NodeMetrics, RequestLabels};
use crate::telemetry::staleness::UnansweredWrite;
use crate::telemetry::tap::Tap;
use crate::transport::Network;
use fulcrum_node::event::{Event, Output};
use fulcrum_node::{GroupStatus, Node, NodeStatus};
use fulcrum_os::Clock;
use fulcrum_storage::BatchDone;
use fulcrum_types::{Mono, NodeId, Now, Operation};
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

/// Number of requests after which the event loop sends the responses of finished reads, without waiting for the end of
/// the iteration.
const REQUESTS_PER_RELEASE: usize = 64;
/// Interval between updates of the gauges and of the readiness.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A starved node updates the gauges of its replicas less often. With 128 groups, they took 8 % of its time.
const STARVED_REFRESH_EVERY: Duration = Duration::from_secs(5);

/// Why the loop ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoopExit {
    /// A shutdown was requested.
    Shutdown,
    /// The node's storage failed and must not be used again.
    Fatal(String),
}

/// The node, with everything that it needs to run.
pub(crate) struct EventLoop {
    node: Node,
    effects: Effects,
    inbox: Arc<Inbox>,
    clock: Arc<dyn Clock>,
    disk: Arc<DiskWatch>,
    metrics: Arc<NodeMetrics>,
    /// Publishes once per second whether the node is ready, and the reason if it is not.
    ready: watch::Sender<Result<(), String>>,
    /// The outputs of the node that have not run yet.
    outputs: Vec<Output>,
    /// Client writes since the last fsync, for a metric.
    writes_since_sync: u64,
    next_refresh: Mono,
    /// When the gauges of the replicas were last updated.
    replicas_refreshed: Mono,
    is_starved: bool,
    /// When the node must send its waiting commit notices. Ticks are too far apart for that.
    commit_notices_due: Option<Mono>,
    /// An observer of all events and outputs. Only the lab installs one.
    tap: Option<Arc<dyn Tap>>,
}

impl EventLoop {
    pub(crate) fn new(
        node: Node,
        effects: Effects,
        inbox: Arc<Inbox>,
        clock: Arc<dyn Clock>,
        disk: Arc<DiskWatch>,
        metrics: Arc<NodeMetrics>,
        ready: watch::Sender<Result<(), String>>,
    ) -> Self {
        let next_refresh = clock.now().mono;
        Self {
            node,
            effects,
            inbox,
            clock,
            disk,
            metrics,
            ready,
            outputs: Vec::new(),
            writes_since_sync: 0,
            next_refresh,
            replicas_refreshed: next_refresh,
            is_starved: false,
            commit_notices_due: None,
            tap: None,
        }
    }

    /// Runs iterations until a shutdown is requested or the storage fails. Runs none while `network` pauses `node`.
    pub(crate) async fn run(mut self, network: &Network, node: NodeId) -> (Node, LoopExit) {
        let mut inbox_batch = InboxBatch::default();
        self.tap = network.tap();
        // Almost every commit sets the timer. Postponing one timer costs less than registering a new one.
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            self.await_work(&mut inbox_batch, timer.as_mut()).await;
            network.resumed(node).await;
            if let Some(exit) = self.iterate(&mut inbox_batch) {
                return (self.node, exit);
            }
        }
    }

    /// Fills `inbox_batch` once the inbox has work, or commit notices are due.
    async fn await_work(&mut self, inbox_batch: &mut InboxBatch, mut timer: Pin<&mut Sleep>) {
        let inbox = &self.inbox;
        let clock = &self.clock;
        let mut take = pin!(inbox.take(inbox_batch, || clock.now().mono));
        if let Some(due) = self.commit_notices_due.take() {
            timer.as_mut().reset(Instant::now() + due.since(clock.now().mono));
            tokio::select! {
                biased;
                () = &mut take => return,
                () = timer => inbox.nudge(),
            }
        }
        take.await;
    }

    /// Runs one iteration. Returns why the loop must end, if it must.
    fn iterate(&mut self, inbox_batch: &mut InboxBatch) -> Option<LoopExit> {
        self.effects.traces().iteration_begins();
        let mut now = self.clock.now();
        let mut exit = None;

        for notice in inbox_batch.notices.drain(..) {
            match notice {
                Notice::Event(event) => self.handle_event(now, *event),
                Notice::Inquiry(inquiry) => self.answer_inquiry(now, inquiry),
                Notice::Stop => exit = Some(LoopExit::Shutdown),
            }
        }

        for peer in inbox_batch.peers.drain(..) {
            let traces = self.effects.traces();
            traces.message_received(peer.from, peer.group, &peer.message, &peer.traced, now.mono);
            self.effects.staleness().message_received(peer.group, &peer.message);
            let event = Event::Peer { from: peer.from, group: peer.group, message: peer.message };
            self.pass_to_node(now, event);
        }

        let fatal = self.handle_requests(&mut now, &mut inbox_batch.requests);

        for id in inbox_batch.cancelled.drain(..) {
            let was_unanswered = self.effects.cancel_waiter(id);
            if was_unanswered {
                self.node.handle(now, Event::Cancel { id });
            }
        }
        if inbox_batch.tick {
            inbox_batch.tick = false;
            self.tick(now);
        }

        // A failure takes precedence over a requested stop, so that the exit code reports it.
        self.end_iteration().or(fatal).or(exit)
    }

    /// Passes all requests to the node. One iteration can evaluate hundreds of reads, so it sends finished responses
    /// at intervals, while their data is still in the CPU caches. Returns why the loop must end, if it must.
    ///
    /// Each interval advances `now`. The rest of the iteration uses that reading, so the node's time never goes back.
    fn handle_requests(&mut self, now: &mut Now, requests: &mut VecDeque<Submission>) -> Option<LoopExit> {
        let mut exit = None;
        let mut unreleased = 0;
        for submission in requests.drain(..) {
            unreleased += match &submission.request.operation {
                Operation::Scan(scan) => scan.groups.len(),
                operation => operation.requests(),
            };
            self.handle_request(*now, submission);

            if unreleased >= REQUESTS_PER_RELEASE {
                unreleased = 0;
                *now = self.clock.now();
                self.node.release(*now, &mut self.outputs);
                let fatal = self.run_outputs();
                exit = exit.or(fatal);
            }
        }
        exit
    }

    /// Lets the replicas propose and answer, and runs all outputs.
    fn end_iteration(&mut self) -> Option<LoopExit> {
        // Read the clock again, because a read's response may be sent only if the lease is still valid after the read
        // was evaluated.
        let now = self.clock.now();
        let batch = self.node.open_batch();
        let has_more_work = self.node.end_iteration(now, &mut self.outputs);
        self.commit_notices_due = self.node.send_commit_notices(now.mono, &mut self.outputs);
        if has_more_work {
            self.inbox.nudge();
        }

        if let Some(tap) = &self.tap {
            tap.iteration(&self.node, now);
        }
        self.effects.traces().iteration_ended(&self.node, batch, now.mono);

        let exit = self.run_outputs();
        self.effects.staleness().iteration_ended(&self.node, now.mono);
        self.inbox.complete(now.mono, self.effects.take_completed());
        exit
    }

    /// Runs the node's outputs. Returns why the loop must end, if it must.
    fn run_outputs(&mut self) -> Option<LoopExit> {
        let now = self.clock.now().mono;
        let mut exit = None;
        for output in self.outputs.drain(..) {
            if let Some(tap) = &self.tap {
                tap.output(&output);
            }
            if let Some(reason) = self.effects.run(now, output) {
                exit = Some(LoopExit::Fatal(reason));
            }
        }
        exit
    }

    /// Updates the metrics and traces that depend on an event, and passes it to the node.
    fn handle_event(&mut self, now: Now, event: Event) {
        match &event {
            Event::Map(map) => self.effects.set_map(map),
            Event::Stalls { length } => self.is_starved = !length.is_zero(),
            Event::BatchDone(done) => {
                self.record_batch(done);
                self.effects.traces().batch_done(done);
            }
            _ => {}
        }
        self.pass_to_node(now, event);
    }

    fn pass_to_node(&mut self, now: Now, event: Event) {
        if let Some(tap) = &self.tap {
            tap.event(&self.node, now, &event);
        }
        self.node.handle(now, event);
    }

    fn handle_request(&mut self, now: Now, mut submission: Submission) {
        submission.deduct_queue_time(now.mono);
        let Submission { id, request, trace, reply, arrived, one_way, ticket } = submission;
        if let Operation::Write(_) = request.operation {
            self.writes_since_sync += request.operation.requests() as u64;
        }

        let write = UnansweredWrite::of(&request.operation, arrived, one_way);
        self.effects.add_waiter(id, RequestLabels::of(&request), arrived, ticket, write, reply);
        if let Some(trace) = trace {
            self.effects.traces().request_dequeued(id, *trace);
        }
        self.pass_to_node(now, Event::Request { id, request });
    }

    fn record_batch(&mut self, done: &BatchDone) {
        self.metrics.storage_write_seconds.observe(done.write.as_secs_f64());
        let Some(sync) = done.sync else { return };
        self.metrics.fsync_seconds.observe(sync.as_secs_f64());
        let writes = std::mem::take(&mut self.writes_since_sync);
        // Ignore fsyncs that served no client write, such as those for replicated entries or hard state.
        if writes > 0 {
            self.metrics.fsync_operations.observe(writes as f64);
        }
    }

    fn tick(&mut self, now: Now) {
        self.disk.probe_if_idle(now.mono);
        self.disk.measure_space(now.mono);
        let disk_healthy = self.disk.is_healthy(now.mono);
        self.node.handle(now, Event::Tick { disk_healthy });
        self.effects.traces().tick(now.mono);
        self.metrics.refresh_load();

        if now.mono >= self.next_refresh {
            self.next_refresh = now.mono + REFRESH_EVERY;
            self.refresh_status(now, disk_healthy);
            self.effects.staleness().expire(now.mono);
        }
    }

    /// Updates the gauges and the readiness.
    fn refresh_status(&mut self, now: Now, disk_healthy: bool) {
        let is_due = !self.is_starved || now.mono.since(self.replicas_refreshed) >= STARVED_REFRESH_EVERY;
        // Request rates keep decaying after all replicas have become quiescent.
        if is_due && (self.node.take_activity() || self.metrics.has_traffic()) {
            self.replicas_refreshed = now.mono;
            let statuses: Vec<GroupStatus> = self.node.group_statuses(now).collect();
            self.metrics.refresh_replicas(&statuses);
        }

        let has_set_aside_files = self.disk.has_set_aside_files();
        if has_set_aside_files && self.node.is_served_with_peers() {
            self.disk.release_set_aside_files();
        }

        let _previous = self.ready.send_replace(self.node.readiness(now, disk_healthy).map_err(|why| why.to_string()));
        self.metrics.refresh_node(disk_healthy, has_set_aside_files, &self.status());
        self.metrics.refresh_queues(self.inbox.outstanding(), self.inbox.shed(), self.effects.transport().depths());
    }

    fn status(&self) -> NodeStatus {
        NodeStatus { disk: self.disk.space(), ..self.node.status() }
    }

    /// Answers a query. The caller may be gone, so send errors are ignored.
    fn answer_inquiry(&mut self, now: Now, inquiry: Inquiry) {
        match inquiry {
            Inquiry::Status(reply) => {
                self.node.update_quiescent(now);
                let _ = reply.send((self.status(), self.node.group_statuses(now).collect()));
            }
            Inquiry::Health(reply) => {
                let _ = reply.send(NodeHealth {
                    now: now.mono,
                    disk_healthy: self.disk.is_healthy(now.mono),
                    disk_id: self.disk.disk_id(),
                    spare_bytes: self.node.spare_bytes(),
                    replica_bytes: self.node.replica_bytes(),
                    bookkeeping_bytes: self.node.bookkeeping_bytes(),
                    failovers: self.effects.failovers().to_vec(),
                    commit_waits: self.metrics.commit_waits(),
                    invalid_aborts: self.metrics.invalid_aborts(),
                    has_damaged_files: self.metrics.has_damaged_files(),
                    has_scrub_differences: self.metrics.has_scrub_differences(),
                });
            }
            Inquiry::Probe(reply) => {
                let group_times = self.node.group_times(now.mono);
                let is_disk_full = self.node.spare_bytes() == 0;
                let writable_groups =
                    if self.disk.is_healthy(now.mono) { self.node.writable_groups(now) } else { Vec::new() };
                let _ = reply.send(ProbedState { group_times, is_disk_full, writable_groups });
            }
            Inquiry::Staleness(request, reply) => {
                let _ = reply.send(self.effects.staleness().answer(&self.node, now, *request));
            }

            Inquiry::Certificates(group, reply) => {
                let _ = reply.send(match group {
                    Some(group) => self.node.certificates_of(group),
                    None => self.node.certificates(),
                });
            }
            Inquiry::CertificatesVersion(reply) => {
                let _ = reply.send(self.node.certificates_version());
            }
            Inquiry::VersionBases(reply) => {
                let _ = reply.send(self.node.version_bases());
            }
        }
    }
}
