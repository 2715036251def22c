//! A node: a core, its disk and its clocks.

use super::disk::Disk;
use fulcrum_replication::ordered::OrderedReplica;
use fulcrum_replication::{Input, LogChange, Message, ReadId, ReadPermit, Replica, Status, TransferId};
use fulcrum_types::{ConfigVersion, DataId, Epoch, Index, Mono, NodeId, Now, Role, WriteId};
use std::collections::{BTreeMap, VecDeque};

/// The parts of a core's status that only a step changes.
#[derive(Clone, Debug)]
pub struct Standing {
    pub role: Role,
    pub epoch: Epoch,
    pub version: ConfigVersion,
    pub ready: bool,
}

impl Standing {
    const STOPPED: Self = Self { role: Role::Learner, epoch: Epoch::ZERO, version: ConfigVersion(0), ready: false };

    pub fn of(status: &Status) -> Self {
        let Status { role, epoch, version, ready, .. } = *status;
        Self { role, epoch, version, ready }
    }
}

#[derive(Clone, Debug)]
pub struct Node {
    pub id: NodeId,
    pub core: Option<OrderedReplica>,
    /// As of the last step. Asking the core for its status costs as much as a step.
    pub standing: Standing,
    pub volatile: Disk,
    pub durable: Disk,
    pub writes: VecDeque<(WriteId, LogChange, Option<Disk>)>,
    pub durable_through: WriteId,
    pub outbox: Vec<(Option<WriteId>, NodeId, Message)>,
    pub inbox: VecDeque<Input>,
    pub commit: Index,
    pub staged: Option<(NodeId, TransferId)>,
    pub reads: BTreeMap<ReadId, ReadPermit>,
    /// The disk completes no writes, and the node notices it.
    pub stalled: bool,
    /// The disk completes no writes, but seems healthy.
    pub slow: bool,
    pub apply_held: bool,
    /// The monotonic clock shows `base + (real - since) x (1 + ppm)`, with `ppm` in parts per million.
    pub base: u64,
    pub since: u64,
    pub ppm: i64,
    pub wall_offset: i64,
}

impl Node {
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            core: None,
            standing: Standing::STOPPED,
            volatile: Disk::new(DataId::ZERO),
            durable: Disk::new(DataId::ZERO),
            writes: VecDeque::new(),
            durable_through: WriteId::ZERO,
            outbox: Vec::new(),
            inbox: VecDeque::new(),
            commit: Index::ZERO,
            staged: None,
            reads: BTreeMap::new(),
            stalled: false,
            slow: false,
            apply_held: false,
            base: 1_000_000_000 * id.0,
            since: 1_000_000,
            ppm: 0,
            wall_offset: 0,
        }
    }

    pub fn now(&self, time: u64) -> Now {
        let passed = (time - self.since) as i64 * (1_000_000 + self.ppm);
        Now { mono: Mono(self.base + passed as u64), wall_ms: (time as i64 + self.wall_offset) as u64 }
    }

    /// Changes the rate of the monotonic clock, and optionally its current reading.
    pub fn set_clock(&mut self, time: u64, base: Option<u64>, ppm: i64) {
        let mono = self.now(time).mono.0;
        self.base = base.unwrap_or(mono);
        self.since = time;
        self.ppm = ppm;
    }

    pub fn crash(&mut self) {
        self.core = None;
        self.standing = Standing::STOPPED;
        self.volatile = self.durable.clone();
        self.writes.clear();
        self.durable_through = WriteId::ZERO;
        self.outbox.clear();
        self.inbox.clear();
        self.commit = Index::ZERO;
        self.staged = None;
        self.reads.clear();
    }

    /// Whether inputs, disk writes or messages wait, or the durable state lags behind.
    pub fn has_work(&self) -> bool {
        let has_queued = !self.inbox.is_empty() || !self.writes.is_empty() || !self.outbox.is_empty();
        has_queued || self.durable.applied() < self.volatile.applied()
    }

    pub fn status(&self, time: u64) -> Option<Status> {
        self.core.as_ref().map(|c| c.status(self.now(time)))
    }
}
