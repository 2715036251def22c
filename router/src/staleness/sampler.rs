//! Collects the samples of one round from all threads. A request that is no sample is only counted.

use super::selection::Selection;
use bytes::Bytes;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::staleness::{key_hash, log_through, written_dot};
use fulcrum_routing::RoutedRequest;
use fulcrum_types::{
    Answer, Dot, GroupId, KeyspaceId, Level, Mode, NodeId, Operation, Query, ReadRequest, Receipt, Slot,
    StalenessBasis, VersionVector,
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Samples per round, for each keyspace and level.
const READS_PER_ROUND: u64 = 256;
const WRITES_PER_ROUND: u64 = 32;

/// The weak read of one key.
#[derive(Clone)]
pub(super) struct ReadSample {
    pub(super) group: GroupId,
    pub(super) replica: NodeId,
    pub(super) mode: Mode,
    pub(super) level: Level,
    pub(super) slot: Slot,
    pub(super) key_hash: u32,
    pub(super) began: Instant,
    /// The writes that the read reflects.
    pub(super) seen: VersionVector,
    /// The read also reflects the committed intents up to this index (rule "intent reads").
    pub(super) intents_through: u64,
    /// Whether the read's quorum overlaps that of every write.
    pub(super) has_quorum: bool,
    /// The number of reads that the sample stands for.
    pub(super) weight: u64,
}

/// An acknowledged write.
#[derive(Clone, Copy)]
pub(super) struct WriteSample {
    pub(super) group: GroupId,
    pub(super) mode: Mode,
    pub(super) dot: Dot,
    pub(super) acknowledged: Instant,
    /// A replica that certainly served the write before its acknowledgement.
    pub(super) served_by: Option<NodeId>,
}

/// The samples since the last round.
#[derive(Default)]
pub(crate) struct Sampler {
    read_selection: Mutex<Selection<READS_PER_ROUND>>,
    write_selection: Mutex<Selection<WRITES_PER_ROUND>>,
    reads: Mutex<Vec<ReadSample>>,
    writes: Mutex<Vec<WriteSample>>,
}

impl Sampler {
    /// Considers a request whose response the router is about to send.
    pub(crate) fn offer(&self, request: &RoutedRequest, reply: &Reply, began: Instant, is_lowered: bool) {
        match &request.operation {
            Operation::Write(writes) => self.offer_writes(request.keyspace.id, writes.len(), reply),
            Operation::Read(read) if read.level != Level::Linearizable || is_lowered => {
                self.offer_read(request, read, reply, began);
            }
            _ => {}
        }
    }

    fn offer_writes(&self, keyspace: KeyspaceId, writes: usize, reply: &Reply) {
        for _ in 0..self.pick_writes(keyspace, writes) {
            self.add_write(&reply.receipt, None);
        }
    }

    fn offer_read(&self, request: &RoutedRequest, read: &ReadRequest, reply: &Reply, began: Instant) {
        let Query::Get { keys, .. } = &read.query else { return };
        let count = answered_keys(keys, reply);
        let picks = self.read_selection.lock().offer(request.keyspace.id, read.level.name(), count);
        if picks.is_empty() {
            return;
        }

        let receipt = &reply.receipt;
        let seen = match &receipt.quorum {
            Some(quorum) => quorum.clock.clone(),
            None => log_through(receipt.position()),
        };
        let intents_through = match (receipt.achieved, read.seen) {
            (Level::Eventual, _) => 0,
            (Level::Session, Some(session)) => session.index.0,
            _ => receipt.index.0,
        };
        self.reads.lock().extend(picks.iter().map(|pick| ReadSample {
            group: receipt.group,
            replica: receipt.replica,
            mode: receipt.mode,
            level: receipt.achieved,
            slot: request.keyspace.slot_of(&keys[pick.place]),
            key_hash: key_hash(&keys[pick.place]),
            began,
            seen: seen.clone(),
            intents_through,
            has_quorum: receipt.basis == StalenessBasis::Quorum,
            weight: pick.weight,
        }));
    }

    /// Counts writes, and returns how many of them are samples.
    pub(super) fn pick_writes(&self, keyspace: KeyspaceId, writes: usize) -> usize {
        self.write_selection.lock().offer(keyspace, "write", writes).len()
    }

    /// Adds a write that the router acknowledges now, unless it has done so `earlier`.
    pub(super) fn add_write(&self, receipt: &Receipt, earlier: Option<Instant>) {
        let Some(dot) = written_dot(receipt) else { return };
        let acknowledged = earlier.unwrap_or_else(Instant::now);
        let served_by = earlier.is_none().then_some(receipt.replica);
        self.writes.lock().push(WriteSample { group: receipt.group, mode: receipt.mode, dot, acknowledged, served_by });
    }

    /// Ends the round, and returns its samples.
    pub(super) fn take(&self) -> (Vec<ReadSample>, Vec<WriteSample>) {
        self.read_selection.lock().next_round();
        self.write_selection.lock().next_round();
        (std::mem::take(&mut self.reads.lock()), std::mem::take(&mut self.writes.lock()))
    }
}

/// The response to a large batch can end before the last key.
fn answered_keys(keys: &[Bytes], reply: &Reply) -> usize {
    match &reply.answer {
        Answer::Values(values) => values.len().min(keys.len()),
        Answer::Objects(objects) => objects.len().min(keys.len()),
        _ => 0,
    }
}
