//! The parts of a node that its replicas share: the store, the outputs, the cluster map, and the limits on memory and
//! work. The node lends them to one replica at a time.

mod counts;
mod forks;
mod node_scans;
mod quotas;
mod requests;
mod rooms;
mod stalls;

pub(crate) use forks::ForkId;
pub(crate) use quotas::{Certainty, ReplicaSize, RequestEffect, tombstone_bytes, writes_of};
pub(crate) use requests::{RequestProgress, quorum_read};

use crate::event::{Observation, Output, RequestId};
use crate::log::{LogLoad, NodeIo};
use crate::settings::NodeSettings;
use counts::Counts;
use forks::Forks;
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Message, ProposalId};
use fulcrum_storage::Store;
use fulcrum_types::budget::{Budget, Share};
use fulcrum_types::{Answer, Answered, BootId, GroupId, GroupRequest, MapVersion, NodeId, NodeScan, RequestError};
use node_scans::NodeScans;
use quotas::KeyspaceSizes;
use requests::{PendingCalls, Requests};
use rooms::RoomReports;
use stalls::StallReports;
use std::sync::Arc;

/// The bit that is set in the ids of internal proposals, which belong to no request. Request ids count up from 1, so
/// the two kinds of id do not collide.
const INTERNAL_ID_BIT: u64 = 1 << 63;
/// Limit for the large results of reads that are evaluated and have not left the node.
const READ_RESULT_BYTES: usize = 32 * 1024 * 1024;
/// All replicas together stop applying entries and evaluating reads after this much work in one iteration of the event
/// loop. A small record counts 1, and so does each KiB.
const WORK_PER_ITERATION: usize = 32_768;
/// Each replica may do this much work in every iteration, so that other groups cannot starve it.
const WORK_RESERVED: usize = 64;

/// The parts of a node that its replicas share.
pub(crate) struct NodeContext {
    /// The resources that the replicated logs use: node id, store and output queue.
    pub(crate) io: NodeIo,
    pub(crate) settings: NodeSettings,
    pub(crate) boot: BootId,
    /// The cluster map. `None` until the first map arrives from the metadata store.
    pub(crate) map: Option<Arc<ClusterMap>>,
    /// Unanswered requests.
    pub(crate) requests: Requests,
    node_scans: NodeScans,
    pub(crate) counts: Counts,
    /// Calls to other groups that are in flight.
    pub(crate) calls: PendingCalls,
    pub(crate) forks: Forks,
    /// Whether the disk is too full to begin snapshots and restricted backups.
    pub(crate) rejects_reader_pins: bool,
    /// Number of internal ids issued so far.
    internal_ids: u64,
    /// The memory for large results of reads.
    read_results: Budget,
    /// The memory that is reserved for the responses in `io.out`. The node frees it when it hands them over.
    pub(crate) reply_shares: Vec<Share>,
    /// How many bytes of hot records each replica may cache.
    pub(crate) cache_share: usize,
    pub(crate) room_reports: RoomReports,
    pub(crate) stall_reports: StallReports,
    pub(crate) keyspace_sizes: KeyspaceSizes,
    /// The work of the entries and reads of this iteration.
    pub(crate) work: usize,
}

impl NodeContext {
    pub(crate) fn new(settings: NodeSettings, boot: BootId, store: Store) -> Self {
        Self {
            io: NodeIo {
                node: settings.node,
                store,
                transfer_bytes: settings.cache_bytes / 4,
                commit_notices: Default::default(),
                probations: Default::default(),
                replicas: 0,
                logs: LogLoad::default(),
                out: Vec::new(),
            },
            cache_share: settings.cache_bytes,
            settings,
            boot,
            map: None,
            requests: Default::default(),
            node_scans: NodeScans::default(),
            counts: Counts::default(),
            calls: Default::default(),
            forks: Forks::default(),
            rejects_reader_pins: false,
            internal_ids: 0,
            work: 0,
            room_reports: RoomReports::default(),
            stall_reports: StallReports::default(),
            keyspace_sizes: KeyspaceSizes::default(),
            read_results: Budget::new(READ_RESULT_BYTES),
            reply_shares: Vec::new(),
        }
    }

    /// Runs the checks that do not depend on the request's group: map version, keyspace, deadline and the node's load.
    pub(crate) fn admit(&self, request: &GroupRequest) -> Result<(), RequestError> {
        // The sender's map must not be newer than this node's, and must name a keyspace that exists.
        let Some(map) = &self.map else {
            return Err(RequestError::NotReady);
        };
        if request.map_version > map.version() {
            return Err(self.wrong_group());
        }
        if map.keyspace(request.keyspace).is_none() {
            return Err(RequestError::UnknownKeyspace { keyspace: request.keyspace.to_string() });
        }

        // Reject work that is too late or too much, before it costs anything.
        if request.deadline.is_zero() {
            return Err(RequestError::DeadlineExceeded);
        }
        if self.requests.len() >= self.settings.waiting_max {
            return Err(RequestError::Overloaded);
        }
        Ok(())
    }

    /// Whether a replica may continue in this iteration, after it has `done` some of the work that its `limit` allows.
    pub(crate) fn allows_work(&self, done: usize, limit: usize) -> bool {
        done < WORK_RESERVED || (done < limit && self.work < WORK_PER_ITERATION)
    }

    /// Whether a disk of the cluster is full, or the logs of this node exceed their memory.
    pub(crate) fn lacks_room_or_memory(&self) -> bool {
        self.room_reports.rooms().has_full_disk() || self.io.logs.bytes > self.settings.log_bytes_max
    }

    pub(crate) fn map_version(&self) -> MapVersion {
        self.map.as_ref().map_or(MapVersion::ZERO, |map| map.version())
    }

    /// The error for a request that was routed by another cluster map than this node's.
    pub(crate) fn wrong_group(&self) -> RequestError {
        RequestError::WrongGroup { map_version: self.map_version() }
    }

    /// Returns this node's zone, for a receipt.
    pub(crate) fn zone(&self) -> Option<String> {
        self.map.as_ref()?.zone(self.io.node).map(str::to_owned)
    }

    /// Whether a group was removed with its keyspace.
    pub(crate) fn is_removed(&self, group: GroupId) -> bool {
        self.map.as_ref().is_some_and(|map| map.is_removed(group))
    }

    /// Whether a group was removed after all its transactions had ended, and no other group needed their records.
    pub(crate) fn is_drained(&self, group: GroupId) -> bool {
        self.map.as_ref().is_some_and(|map| map.is_drained(group))
    }

    /// Reserves memory for the result of a large read, until the returned share is dropped. A small result needs no
    /// share. Fails if the node holds too many large results.
    pub(crate) fn hold_result(&self, answer: &Answer) -> Result<Option<Share>, RequestError> {
        match answer.read_bytes() {
            bytes if bytes < LARGE_BYTES => Ok(None),
            bytes if self.read_results.is_spent() => Err(RequestError::throttled(bytes)),
            bytes => Ok(Some(self.read_results.take(bytes))),
        }
    }

    /// Queues an output for the event loop.
    pub(crate) fn emit(&mut self, output: Output) {
        self.io.out.push(output);
    }

    /// Removes the queued outputs that `is_withdrawn` selects.
    pub(crate) fn withdraw_outputs(&mut self, is_withdrawn: impl Fn(&Output) -> bool) {
        self.io.out.retain(|output| !is_withdrawn(output));
    }

    /// Sends a message that the peer's node handles itself. It belongs to no epoch, so its header is empty.
    pub(crate) fn notify_peer(&mut self, to: NodeId, group: GroupId, body: Body) {
        self.emit(Output::Send { to, group, message: Message { header: Header::default(), body } });
    }

    /// Answers a request, which then no longer has a deadline. The read of a node scan joins that scan's response.
    pub(crate) fn reply(&mut self, id: RequestId, mut result: Result<Answered, RequestError>) {
        self.requests.remove(id);
        self.counts.close(id, &mut result);
        let Some(scan) = self.node_scans.of_read(id) else {
            return self.io.out.push(Output::Reply { id, result });
        };

        scan.add(result, &self.read_results);
        if scan.is_complete()
            && let Some((response, share)) = self.node_scans.close(id)
        {
            self.io.out.push(response);
            self.reply_shares.extend(share);
        }
    }

    /// Fails a request that has arrived in this iteration, unless it has a response. Ignores the reads of node scans,
    /// which have no response of their own.
    pub(crate) fn reply_unless_answered(&mut self, id: RequestId, error: RequestError) {
        let is_reply = |output: &Output| matches!(output, Output::Reply { id: answered, .. } if *answered == id);
        if id.0 & INTERNAL_ID_BIT == 0 && !self.io.out.iter().any(is_reply) {
            self.reply(id, Err(error));
        }
    }

    /// Registers a node scan with at least one group. Returns the ids for the reads of its groups.
    pub(crate) fn open_scan(&mut self, id: RequestId, scan: &NodeScan) -> impl Iterator<Item = RequestId> + use<> {
        let first = self.internal_ids + 1;
        self.internal_ids += scan.groups.len() as u64;
        let reads = (INTERNAL_ID_BIT | first)..=(INTERNAL_ID_BIT | self.internal_ids);
        self.node_scans.open(id, scan, reads.clone());
        reads.map(RequestId)
    }

    /// Returns a new id for a proposal or other internal work. No request has this id.
    pub(crate) fn next_internal_id(&mut self) -> ProposalId {
        self.internal_ids += 1;
        ProposalId(INTERNAL_ID_BIT | self.internal_ids)
    }

    /// Emits an observation for metrics and logs.
    pub(crate) fn observe(&mut self, observation: Observation) {
        self.io.observe(observation);
    }
}

/// One tick of the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    /// Whether the disk has completed a sync lately and none is overdue.
    pub(crate) disk_healthy: bool,
    /// The number of this tick.
    pub(crate) number: u64,
    /// How many replicas the node hosts.
    pub(crate) replicas: usize,
}
