//! A simulated machine: its clocks, its disk, its inbox, and the node while it runs. The disk survives restarts of the
//! node.

use super::rng::Rng;
use super::time::{NodeClock, Time};
use crate::world::coalescing::CoalescedWrites;
use fulcrum_node::event::{Event, RequestId};
use fulcrum_node::{Boot, Cores, Node, NodeSettings};
use fulcrum_storage::{Backend, BatchDone, BatchId, MemoryBackend, MemoryDisk, StorageError, Store};
use fulcrum_types::{BootId, DataId, NodeId, Now};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Creates an [`Engine`] from a seed and the records that it starts with.
pub type EngineFactory = fn(u64, &MemoryDisk) -> Result<Box<dyn Engine>, StorageError>;

/// The real storage engine of a machine. [`Host::disk`] is then its *mirror*, which only the checks read.
///
/// The tests implement this trait with `fulcrum_storage::SimulatedDisk`. That type needs a feature which this library
/// must not enable, because cargo would add it to the programs too.
pub trait Engine {
    /// Returns the backend of a starting node. It also passes each batch to `mirror`.
    fn open(&mut self, mirror: MemoryBackend) -> Box<dyn Backend>;
    /// Lets the storage threads work.
    fn run_for(&self, duration: Duration);
    /// Lets them work until the batch in flight is complete.
    fn await_batch(&self) -> BatchDone;
    /// Recovers after a crash, and returns the new mirror.
    fn recover(&mut self, has_lost_power: bool) -> Result<MemoryDisk, StorageError>;
}

/// Identifies the caller that waits for the response to a request, and the attempt that sent the request.
#[derive(Clone, Copy, Debug)]
pub enum Caller {
    /// The caller is a client session or a watch.
    Session(SessionAttempt),
    /// A call to the primary of a group.
    GroupCall {
        /// The number of the call.
        number: u64,
        /// Number of the attempt.
        attempt: u64,
    },
    /// The callers of all writes in one coalesced request. The number identifies that request.
    Coalesced(u64),
    /// A check of local reads, which sees the response as the node sends it.
    Probe,
    /// A client of a leaderless keyspace.
    Leaderless {
        /// The number of the client.
        client: usize,
        /// The number of the call.
        number: u64,
    },
}

/// Identifies one attempt of a request from a session or from a watch. Sessions are numbered from 0.
/// Watches are numbered after the last session.
#[derive(Clone, Copy, Debug)]
pub struct SessionAttempt {
    /// Index of the client session or watch.
    pub session: usize,
    /// Number of the attempt.
    pub attempt: u64,
}

/// A machine.
pub struct Host {
    /// The id of its node.
    pub id: NodeId,
    /// The machine's clocks.
    pub clock: NodeClock,
    /// The machine's disk.
    pub disk: MemoryDisk,
    /// The real engine, if the plan has one and a node has started on this disk.
    pub engine: Option<Box<dyn Engine>>,
    /// An older copy of the disk, and the node's disk version in the metadata store when the copy was taken.
    pub disk_copy: Option<(MemoryDisk, u64)>,
    /// The disk version in the metadata store.
    pub disk_version: u64,
    /// Data ids of replicas whose disk was rolled back to an older copy. These replicas lack writes that they
    /// acknowledged.
    pub reverted: BTreeSet<DataId>,
    /// Random numbers of this machine.
    pub rng: Rng,
    /// The current or last incarnation of the node.
    pub boot: BootId,
    /// The running node.
    pub node: Option<Node>,
    /// Events for the next iteration of the event loop.
    pub inbox: VecDeque<Event>,
    /// Whether an iteration is scheduled or in progress.
    pub is_busy: bool,
    /// When the timer for commit notices fires, or last fired.
    pub wakes_at: Time,
    /// The clock reading that the event loop took at the start of an iteration that then stalled. Requests that arrive
    /// during the stall are handled with this outdated reading.
    pub stale_clock: Option<Now>,
    /// The time until which the node is paused.
    pub paused_until: Time,
    /// The time until which the disk is stalled.
    pub stalled_until: Time,
    /// Factor by which a slow-disk fault multiplies the duration of each sync.
    pub disk_slowdown: u64,
    /// The batch that the disk is writing, and the start time of the write.
    pub syncing: Option<(BatchId, Time)>,
    /// When the machine last lost power.
    pub off_at: Option<Time>,
    /// The incarnation of the node during which the disk was most recently lost.
    pub wiped_in: Option<BootId>,
    /// The callers of the requests in flight.
    pub callers: BTreeMap<RequestId, Caller>,
    /// The coalesced writes.
    pub coalesced: CoalescedWrites,
    requests: u64,
}

impl Host {
    /// Creates a machine that is off.
    #[must_use]
    pub fn new(id: NodeId, clock: NodeClock, rng: Rng) -> Self {
        Self {
            id,
            clock,
            rng,
            disk: MemoryDisk::new(),
            engine: None,
            disk_copy: None,
            disk_version: 0,
            reverted: BTreeSet::new(),
            boot: BootId::ZERO,
            node: None,
            inbox: VecDeque::new(),
            is_busy: false,
            wakes_at: 0,
            stale_clock: None,
            paused_until: 0,
            stalled_until: 0,
            disk_slowdown: 1,
            syncing: None,
            off_at: None,
            wiped_in: None,
            callers: BTreeMap::new(),
            coalesced: CoalescedWrites::default(),
            requests: 0,
        }
    }

    /// Returns the time that its clocks show.
    #[must_use]
    pub fn now(&self, at: Time) -> Now {
        self.clock.read(at)
    }

    /// Returns whether this incarnation of the node is running.
    #[must_use]
    pub fn is_running(&self, boot: BootId) -> bool {
        self.node.is_some() && self.boot == boot
    }

    /// Starts a new incarnation of the node from the data on disk. New data ids come from the machine's own random
    /// numbers.
    ///
    /// # Errors
    /// The node cannot start.
    pub fn boot(&mut self, at: Time, boot: BootId, settings: NodeSettings, cores: Cores) -> Result<(), StorageError> {
        // A machine corrects its wall clock at startup.
        self.clock.set_wall_offset(0);
        let (backend, clean) = self.disk.open(Arc::new(|_| {}));
        let mut entropy_rng = self.rng.fork();
        let entropy = move || entropy_rng.next();
        let start = Boot { id: boot, clean };
        let store = Store::new(match &mut self.engine {
            Some(engine) => engine.open(backend),
            None => Box::new(backend),
        });
        let node = Node::with_cores(settings, store, start, entropy, self.now(at), cores)?;
        self.boot = boot;
        self.node = Some(node);
        Ok(())
    }

    /// Completes the batch that the disk is writing, if there is one.
    pub fn complete_batch(&self) -> Option<BatchDone> {
        let done = self.disk.complete()?;
        Some(self.engine.as_ref().map_or(done, |engine| engine.await_batch()))
    }

    /// Returns whether the node has taken this call from its inbox but has not answered it yet.
    #[must_use]
    pub fn has_taken(&self, call: u64) -> bool {
        let request = self.callers.iter().find(|(_, caller)| match caller {
            Caller::GroupCall { number, .. } => *number == call,
            Caller::Coalesced(coalesced) => self.coalesced.holds(*coalesced, call),
            Caller::Session(_) | Caller::Probe | Caller::Leaderless { .. } => false,
        });
        request.is_some_and(|(id, _)| !self.has_in_inbox(*id))
    }

    /// Returns whether a request waits for the next iteration of the event loop.
    fn has_in_inbox(&self, request: RequestId) -> bool {
        self.inbox.iter().any(|event| matches!(event, Event::Request { id, .. } if *id == request))
    }

    /// Returns whether the node lost its disk during or after incarnation `boot`. The metadata store then drops that
    /// incarnation's requests.
    #[must_use]
    pub fn has_lost_disk_since(&self, boot: BootId) -> bool {
        self.wiped_in.is_some_and(|last| boot <= last)
    }

    /// Assigns an id to a request.
    pub fn request_id(&mut self, caller: Caller) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        self.callers.insert(id, caller);
        id
    }

    /// Simulates a disk loss by replacing the disk with an empty one. In half of the cases, restores an older copy
    /// instead, provided that the node can detect the rollback from the disk version. Returns whether it did.
    pub fn lose_disk(&mut self, at: Time) -> bool {
        let version = self.disk_version;
        // Use the copy only if the node can detect that it is outdated. `recorded` is the metadata store's disk version
        // when the copy was taken. The version on the copy may be one higher than `recorded`.
        let older = self.disk_copy.take_if(|(_, recorded)| *recorded + 1 < version && at.is_multiple_of(2));
        let is_older = older.is_some();
        self.disk = older.map_or_else(MemoryDisk::new, |(disk, _)| disk);
        self.engine = None;
        is_older
    }

    /// Simulates a power loss. Only the oldest `survivors` unsynced batches remain on disk.
    pub fn lose_power(&mut self, survivors: usize) {
        self.node = None;
        self.disk.crash(survivors);
        self.inbox.clear();
        self.callers.clear();
        self.coalesced = CoalescedWrites::default();
        self.is_busy = false;
        self.stale_clock = None;
        self.syncing = None;
        self.paused_until = 0;
    }
}
