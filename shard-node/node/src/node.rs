//! The I/O-free core of a shard-node. It hosts replicas of many groups and is driven by events. It has no clock,
//! randomness, threads or network of its own.
//!
//! **Guarantees.** No message or response leaves before the data that it depends on is as durable as the keyspace
//! requires.
//!
//! **Protocol.** The caller is an event loop. In each iteration it
//! 1. passes all waiting events to [`Node::handle`], one at a time. Each goes to one replica. Ticks go to the
//!    replicas with a due timer.
//! 2. calls [`Node::end_iteration`] with a fresh clock reading. The replicas send the responses that are ready and
//!    propose the writes that arrived. The node then closes the storage batch. All replicas share that batch, and thus
//!    one fsync.
//! 3. calls [`Node::send_commit_notices`], and runs the outputs in order.
//!
//! The storage reports each completed batch with [`Event::BatchDone`]. The replicas then send the messages that waited
//! for that batch.
//!
//! **Structure.** [`Node`] routes each event to the part that owns its state. [`Replicas`] runs the replicas, `hosting`
//! decides which ones the node has, [`Splits`] divides their groups, and `disk_space` admits their transfers.
//!
//! **Faults.** A damaged replica is repaired from its peers (`damage`). A replica that cannot decode a record stops. A
//! group goes on without a full disk if it can (`disk_space`). If the node's disk fails, the node answers all
//! requests with errors, acknowledges nothing more and asks to be stopped ([`Output::Fatal`]).

mod change_history;
mod damage;
mod disk_space;
mod disk_version;
mod hosting;
mod parked;
mod quotas;
mod readiness;
mod scrub;
mod status;
#[cfg(test)]
mod tests;

pub use disk_space::DiskUse;
pub use status::{NodeStatus, UnfinishedTransactions};

use crate::context::{NodeContext, RequestProgress, Tick};
use crate::event::{CallId, Event, Output, RequestId};
use crate::replicas::{Cores, HostedReplica, NodeHeartbeats, Opener, Replicas};
use crate::settings::NodeSettings;
use crate::splits::{Splits, check_late_fork};
use damage::{Repairs, Verifications};
use disk_space::DiskBudget;
use disk_version::DiskVersion;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::ordered::{Body, OrderedReplica};
use fulcrum_replication::{Input, Message};
use fulcrum_storage::{BatchDone, BatchId, Durability, Fetch, StorageError, Store};
use fulcrum_types::{
    Answered, BootId, Fsync, GroupId, GroupRequest, LogPosition, Mono, NodeId, NodeScan, Now, Operation, RequestError,
};
use hosting::Hosting;
use std::sync::Arc;

/// Boot parameters of one incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot {
    /// Id of this incarnation.
    pub id: BootId,
    /// The previous incarnation closed the store cleanly, or the store is new.
    pub clean: bool,
}

/// The I/O-free core of a shard-node.
pub struct Node {
    context: NodeContext,
    replicas: Replicas,
    hosting: Hosting,
    splits: Splits,
    disk_budget: DiskBudget,
    disk_version: DiskVersion,
    history: change_history::HistorySchedule,
    scrubs: scrub::ScrubSchedule,
    sizes: quotas::SizeReporter,
    /// Replicas that read all their data on behalf of a damaged peer.
    verifications: Verifications,
    /// Requests and messages that wait for the disk.
    parked: parked::ParkedEvents,

    /// See [`Boot::clean`].
    clean: bool,
    /// When keyspaces with `fsync = interval` are synced next.
    next_sync: Mono,
    ticks: u64,
}

impl Node {
    /// Creates a node on an opened store. It hosts no replicas until it receives the cluster map.
    pub fn open(
        settings: NodeSettings,
        store: Store,
        boot: Boot,
        entropy: impl FnMut() -> u64 + Send + 'static,
        now: Now,
    ) -> Result<Self, StorageError> {
        let cores: Cores = Box::new(|options, restored, now| Box::new(OrderedReplica::new(options, restored, now)));
        Self::with_cores(settings, store, boot, entropy, now, cores)
    }

    /// Creates a node with protocol cores from the caller. Tests use it for scripted cores.
    pub fn with_cores(
        settings: NodeSettings,
        mut store: Store,
        boot: Boot,
        mut entropy: impl FnMut() -> u64 + Send + 'static,
        now: Now,
        cores: Cores,
    ) -> Result<Self, StorageError> {
        let disk_version = DiskVersion::read(&mut store, &mut entropy)?;
        let hosting = Hosting::open(&store)?;
        let opener = Opener::new(cores, Box::new(entropy), boot.clean, disk_version.doubts());
        let next_sync = now.mono + settings.sync_interval;

        Ok(Self {
            context: NodeContext::new(settings, boot.id, store),
            replicas: Replicas::new(opener),
            hosting,
            splits: Splits::default(),
            disk_budget: DiskBudget::default(),
            disk_version,
            history: Default::default(),
            scrubs: Default::default(),
            sizes: Default::default(),
            verifications: Default::default(),
            parked: Default::default(),
            clean: boot.clean,
            next_sync,
            ticks: 0,
        })
    }

    /// Handles one event.
    pub fn handle(&mut self, now: Now, event: Event) {
        if self.replicas.fatal().is_some() {
            return self.reject_after_stop(event);
        }

        match event {
            Event::Tick { disk_healthy } => self.tick(now, disk_healthy),
            Event::Stalls { length } => self.context.stall_reports.note(now.mono, self.context.io.node, length),
            Event::Peer { from, group, message } => self.receive(now, from, group, message, Fetch::default()),
            Event::Request { id, request } => self.request(now, id, request, Fetch::default()),
            Event::Cancel { id } => self.cancel(now, id),
            Event::Answered { call, result } => self.on_call_result(now, call, result),
            Event::BatchDone(done) => self.batch_done(now, done),

            // The metadata store and the connections.
            Event::DiskVersion { recorded } => {
                self.disk_version.check(&mut self.context, &mut self.replicas, now, recorded)
            }
            Event::DiskVersionUnknown => self.disk_version.mark_unchecked(&mut self.replicas),
            Event::Map(map) => self.adopt_map(now, map),
            Event::Configuration { group, .. } if self.hosting.pauses(group) => {}
            Event::Configuration { group, configuration } => {
                self.splits.note_store_response(now.mono, group);
                self.control(now, group, Input::Configuration { configuration });
            }
            Event::CasOutcome { group, attempt, outcome } => {
                self.control(now, group, Input::CasOutcome { attempt, outcome })
            }
            Event::LeaseGone { group, node } => self.control(now, group, Input::LeaseGone { node }),
            Event::Disconnected { node: peer } => {
                self.heartbeats().resume_peers_of(now, peer);
                self.replicas.for_each_active(&mut self.context, now, |replica, node| {
                    replica.control(node, now, Input::Disconnected { node: peer })
                });
            }

            // Commands of an operator.
            Event::HandOver { group, to } => self.control(now, group, Input::HandOver { to }),
            Event::ForcePromotion { group, checked } => self.control(now, group, Input::ForcePromotion { checked }),
            Event::Drain => self.replicas.begin_leaving(&mut self.context, now),
        }
    }

    /// Sends the responses that are ready, without waiting for the end of the iteration. Appends all pending outputs to
    /// `out`. The caller must read `now` from the clock after the last [`Node::handle`], and must still call
    /// [`Node::end_iteration`].
    pub fn release(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.replicas.fatal().is_none() {
            self.replicas.for_each_busy(&mut self.context, now, |replica, node| replica.release(node, now));
        }
        self.take_outputs(out);
    }

    /// Ends an iteration of the event loop. Read `now` after the last [`Node::handle`], because reads are answered only
    /// if their lease still holds at `now`. Returns whether work remains, so that the loop must iterate again even
    /// without new events.
    pub fn end_iteration(&mut self, now: Now, out: &mut Vec<Output>) -> bool {
        let mut has_work = false;
        self.context.work = 0;
        if self.replicas.fatal().is_none() {
            self.unpark(now);
            self.splits.advance(&mut self.context, &mut self.replicas, now);
            has_work = self.replicas.end_iteration(&mut self.context, now);
        }

        // A replica may have found a fault of the storage just now.
        if self.replicas.fatal().is_none() {
            self.context.io.store.close_iteration();
        }
        self.take_outputs(out);
        has_work && self.replicas.fatal().is_none()
    }

    /// Adds commit notices to `out`, which holds the outputs of [`Node::end_iteration`]. If some keep waiting, returns
    /// when the loop must iterate again. Without this call, backups learn of commits only from appends and heartbeats.
    pub fn send_commit_notices(&mut self, now: Mono, out: &mut Vec<Output>) -> Option<Mono> {
        if self.replicas.fatal().is_some() {
            return None;
        }

        let io = &mut self.context.io;
        io.commit_notices.release(now, out, &mut io.out);
        self.take_outputs(out);
        self.context.io.commit_notices.next_due()
    }

    fn take_outputs(&mut self, out: &mut Vec<Output>) {
        self.repairs().enforce_isolation();
        out.append(&mut self.context.io.out);
        // The responses have left the node, so their memory no longer counts.
        self.context.reply_shares.clear();
    }

    /// Updates the leases and staleness bounds that quiescent replicas report in their status. They stay quiescent.
    pub fn update_quiescent(&mut self, now: Now) {
        self.heartbeats().pass_contacts(now);
    }

    /// Returns whether any replica was active since the last call. If not, no replica has changed its state.
    pub fn take_activity(&mut self) -> bool {
        self.replicas.take_activity()
    }

    fn heartbeats(&mut self) -> NodeHeartbeats<'_> {
        NodeHeartbeats { replicas: &mut self.replicas, node: &mut self.context }
    }

    fn repairs(&mut self) -> Repairs<'_> {
        Repairs { replicas: &mut self.replicas, verifications: &mut self.verifications, node: &mut self.context }
    }

    /// The id of the open storage batch, which receives newly staged writes.
    pub fn open_batch(&self) -> BatchId {
        self.context.io.store.open_batch()
    }

    /// The log position of an unanswered write or transaction step.
    pub fn ordered_at(&self, group: GroupId, id: RequestId) -> Option<LogPosition> {
        self.replicas.service(group)?.ordered_at(id)
    }

    /// Closes the store cleanly. Everything staged becomes durable, and the next start trusts the data.
    pub fn close(self) -> Result<(), StorageError> {
        match self.replicas.fatal() {
            // Do not mark the store as clean. After a storage fault the data on disk may be incomplete, so the next
            // start must not trust it.
            Some(_) => Ok(()),
            // Without a map, no replica has been opened, so none has taken a new data id after the unclean shutdown.
            None if !self.clean && self.context.map.is_none() => Ok(()),
            None => self.context.io.store.close(),
        }
    }

    /// Adopts a cluster map, if it is newer than the node's.
    fn adopt_map(&mut self, now: Now, map: Arc<ClusterMap>) {
        if self.context.map.is_some() && map.version() <= self.context.map_version() {
            return;
        }
        self.hosting.follow_map(&mut self.context, &mut self.replicas, now, &map);
        self.replicas.mark_active_busy();

        // The children of decided splits now run. They need the state of their splits, which the last step forgets.
        self.splits.serve_leaderless_forks(&mut self.replicas, self.context.io.node);
        for (from, child, message) in self.splits.take_early_messages(&self.replicas) {
            self.receive(now, from, child, message, Fetch::default());
        }
        self.splits.follow_map(&mut self.context, &mut self.replicas, self.hosting.stored_mut(), now.mono, &map);
    }

    /// Drives the timers of the requests, of the active replicas, and of the node itself.
    fn tick(&mut self, now: Now, disk_healthy: bool) {
        self.expire_requests(now);
        let have_stalls_changed = self.context.exchange_stalls(now.mono);
        if have_stalls_changed {
            self.heartbeats().resume_recovered(now);
        }
        self.heartbeats().tick(now, disk_healthy);
        self.disk_budget.update_rooms(&mut self.context, &mut self.replicas, now);
        self.replicas.measure_logs(&mut self.context);

        self.ticks = self.ticks.wrapping_add(1);
        let tick = Tick { disk_healthy, number: self.ticks, replicas: self.replicas.running().len() };
        let needs_all = have_stalls_changed || !disk_healthy || self.context.lacks_room_or_memory();
        self.replicas.tick(&mut self.context, now, tick, needs_all);
        self.replicas.continue_leaving(&mut self.context, now);

        // The tasks of the node itself.
        self.hosting.tick(&mut self.context, &mut self.replicas, now);
        self.splits.tick(&self.replicas, now.mono);
        let Self { replicas, verifications, context: node, disk_version, .. } = self;
        Repairs { replicas, verifications, node }.tick(now, disk_version);
        self.disk_budget.tick(&mut self.context, &mut self.replicas, now);
        self.disk_version.increment_if_due(&mut self.context, now.mono);
        self.sync_if_due(now.mono);
        self.sizes.tick(&mut self.context, &self.replicas, now);
        self.scrubs.tick(&mut self.context, &mut self.replicas, now);
        self.history.tick(&mut self.context, &mut self.replicas, &self.disk_budget, now.mono);
    }

    /// Syncs the store at a fixed interval, if a keyspace here has `fsync = interval`.
    fn sync_if_due(&mut self, now: Mono) {
        if now >= self.next_sync {
            self.next_sync = now + self.context.settings.sync_interval;
            let by_interval = |replica: &HostedReplica| replica.keyspace().options.fsync == Fsync::Interval;
            if self.replicas.running().values().any(by_interval) {
                self.context.io.store.flush(Durability::Synced);
            }
        }
    }

    /// Handles a message for the node itself, or passes it to its replica. `fetch` holds the disk reads of a message
    /// that was parked, and is new otherwise.
    fn receive(&mut self, now: Now, from: NodeId, group: GroupId, message: Message, fetch: Fetch) {
        let Self { context: node, replicas, .. } = self;

        // These messages concern the node, not the core of a replica.
        match message.body {
            Body::NodeHeartbeat(heartbeat) => {
                return self.heartbeats().on_node_heartbeat(now, from, message.header, heartbeat);
            }
            Body::Scrub(range) => return self.scrubs.join(node, replicas, now.mono, group, from, range),
            Body::Scrubbed { range, checksum } => return scrub::note_checksum(replicas, group, from, &range, checksum),
            Body::Damaged { is_halted } => return self.repairs().note_damaged_peer(now, group, from, is_halted),
            Body::Sizes(encoded) => return quotas::receive(node, now.mono, from, &encoded),
            Body::Stalls(length) => return node.stall_reports.note(now.mono, from, length),
            Body::Spare => return self.hosting.note_spare(now.mono, from, group),
            Body::Split(report) => return self.splits.note_report(now.mono, from, group, &report),
            Body::Leaderless { .. } if !replicas.is_running(group) => {
                return self.splits.hold_early_message(from, group, message);
            }
            _ if self.hosting.pauses(group) => return,
            Body::Backfill(bytes) => return self.history.receive(node, replicas, now.mono, from, group, &bytes),
            Body::Intact => return self.repairs().note_intact_peer(now.mono, group, from),
            Body::Room(room) => return node.room_reports.note(now.mono, from, room),
            Body::StateSize(size) => return self.disk_budget.note_size(node, replicas, now.mono, from, group, size),
            Body::SnapshotRequest => return self.control(now, group, Input::SnapshotRequested { by: from }),
            _ if node.forks.has_begun(group) => return self.splits.hold_early_message(from, group, message),
            _ => {}
        }

        // Drop a message that would needlessly resume a quiescent replica, or for which the node has no room.
        let is_wanted = !replicas.quiescence().is_redundant(group, &message) && !replicas.is_isolated(group);
        if !is_wanted || !self.disk_budget.admit(node, replicas, now, from, group, &message) {
            return;
        }

        // A message from a peer resumes the replica, but does not keep it active.
        let Some(message) = self.prefetch_or_park_message(now.mono, from, group, message, fetch) else { return };
        self.replicas.resume(&mut self.context, now, group);
        self.replicas.with_replica(&mut self.context, now, group, |replica, node| {
            if let Some(service) = replica.ordered() {
                check_late_fork(service, &message)?;
            }
            replica.receive(node, now, from, message)
        });
    }

    /// Passes an input from the metadata store or from an operator to a replica.
    fn control(&mut self, now: Now, group: GroupId, input: Input) {
        self.replicas.control(&mut self.context, now, group, input);
    }

    /// Passes a request to its replica, unless it is rejected or must first wait for the disk.
    fn request(&mut self, now: Now, id: RequestId, mut request: GroupRequest, fetch: Fetch) {
        self.context.counts.open(id, &mut request.operation);
        if let GroupRequest { keyspace, group, map_version, deadline, operation: Operation::Scan(scan) } = request {
            return self.scan(now, id, GroupRequest { keyspace, group, map_version, deadline, operation: *scan });
        }
        if let Err(error) = self.admit(&request) {
            return self.context.reply(id, Err(error));
        }
        let Some(request) = self.prefetch_or_park_request(now.mono, id, request, fetch) else { return };
        let group = request.group;
        self.replicas
            .with_active(&mut self.context, now, group, |replica, node| replica.request(node, now, id, request));

        // A check can stop the replica before any of its tables has the request.
        if let Some(reason) = self.replicas.stopped().get(&group) {
            self.context.reply_unless_answered(id, RequestError::Stopped { reason: reason.clone() });
        }
    }

    /// Starts an ordinary read in each group of a node scan.
    fn scan(&mut self, now: Now, id: RequestId, request: GroupRequest<NodeScan>) {
        let GroupRequest { keyspace, map_version, deadline, operation: scan, .. } = request;
        if !(1..=NodeScan::GROUPS_MAX).contains(&scan.groups.len()) {
            let reason = format!("a node scan needs 1 to {} groups; nothing was read", NodeScan::GROUPS_MAX);
            return self.context.reply(id, Err(RequestError::Invalid { reason }));
        }

        for (id, scanned) in self.context.open_scan(id, &scan).zip(scan.groups) {
            // The previous read may have found a fault of the storage.
            if let Some(reason) = self.replicas.fatal() {
                self.context.reply(id, Err(RequestError::Stopped { reason: reason.to_owned() }));
                continue;
            }
            let group = scanned.id;
            let operation = scanned.into_read(scan.level, scan.quorum, scan.query.clone());
            self.request(now, id, GroupRequest { keyspace, group, map_version, deadline, operation }, Fetch::default());
        }
    }

    /// Checks that the node has room for a request, and a replica that may handle it.
    fn admit(&self, request: &GroupRequest) -> Result<(), RequestError> {
        self.context.admit(request)?;

        if !self.replicas.is_running(request.group) {
            return Err(match self.replicas.stopped().get(&request.group) {
                Some(reason) => RequestError::Stopped { reason: reason.clone() },
                None => self.context.wrong_group(),
            });
        }
        if self.replicas.is_isolated(request.group) {
            return Err(RequestError::NotPrimary { hint: None });
        }
        Ok(())
    }

    /// Passes the result of a call to the replica that made it, unless the node made it as a probe.
    fn on_call_result(&mut self, now: Now, call: CallId, result: Result<Answered, RequestError>) {
        let Some(group) = self.context.calls.close(call) else { return };
        // Apart from probes, only a primary makes calls. Any response thus proves that the group serves.
        let is_probe_of_spare = result.is_ok() && self.hosting.note_serving(&mut self.context, &self.replicas, group);
        if is_probe_of_spare {
            return;
        }

        if self.repairs().is_quorum_probe(group, call) {
            self.repairs().on_quorum_probe(now, group, &result);
        } else {
            self.replicas
                .with_active(&mut self.context, now, group, |replica, node| replica.answered(node, now, call, result));
        }
    }

    fn cancel(&mut self, now: Now, id: RequestId) {
        let Some(group) = self.context.requests.remove(id) else { return };
        self.context.counts.forget(id);
        if let Some(replica) = self.replicas.get_mut(group) {
            replica.forget(&mut self.context, now, id);
        }
    }

    /// Fails the requests that have passed their deadline. A write that is already in the log gets an unknown outcome,
    /// because it may still be applied.
    fn expire_requests(&mut self, now: Now) {
        while let Some((id, group)) = self.context.requests.take_expired(now.mono) {
            let progress = match self.replicas.get_mut(group) {
                Some(replica) => replica.forget(&mut self.context, now, id),
                None => RequestProgress::NotOrdered,
            };

            let error = match progress {
                RequestProgress::Ordered => {
                    RequestError::Unknown { reason: "the deadline passed before the write was acknowledged".into() }
                }
                RequestProgress::Locked { by } => RequestError::Locked { by },
                RequestProgress::NotOrdered => RequestError::DeadlineExceeded,
            };
            self.context.reply(id, Err(error));
        }
    }

    /// Tells the replicas that a storage batch is durable. A failed write stops the node.
    fn batch_done(&mut self, now: Now, done: BatchDone) {
        if let Err(error) = done.result {
            return self.replicas.stop_node(&mut self.context, error.to_string());
        }
        self.context.io.store.persisted(done.id);
        self.context.forks.batch_done(done.id);
        self.disk_version.batch_done(&mut self.context, done.id);
        self.replicas.for_each_busy(&mut self.context, now, |replica, node| replica.batch_done(node, now, done.id));
    }

    fn reject_after_stop(&mut self, event: Event) {
        if let (Event::Request { id, .. }, Some(reason)) = (event, self.replicas.fatal()) {
            let error = RequestError::Stopped { reason: reason.to_owned() };
            self.context.reply(id, Err(error));
        }
    }
}
