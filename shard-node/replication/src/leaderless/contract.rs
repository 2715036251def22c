//! The contract between the leaderless core and its runner.
//!
//! The runner passes each event as an [`Input`], and executes the resulting [`Effect`]s. The core reads and stages
//! records directly in the [`Store`]. They become durable in three steps: [`Input::Flush`], [`Effect::Persist`] and
//! [`Input::Persisted`].
//!
//! [The parent module](crate::leaderless) defines actor, dot, clock and floor.

use bytes::Bytes;
use fulcrum_types::{
    Answer, ConfigVersion, Conflicts, DataId, DataSize, Direction, Epoch, GroupConfiguration, GroupId, Level, Member,
    Mono, NodeId, QuorumReceipt, ReadRequest, RequestError, Slot, SlotSet, StalenessBasis, WriteId, WriteRequest,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Options of a core. Only [`Input::Alter`] changes them while the core runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The group.
    pub group: GroupId,
    /// The group from which splits have derived this one, or else this group. Causal contexts name it.
    pub root: GroupId,
    /// The node of this replica.
    pub node: NodeId,
    /// What happens to concurrent writes. It never changes.
    pub conflicts: Conflicts,
    /// N, the replication factor.
    pub replication_factor: usize,
    /// W, the number of replicas that store a write before it is acknowledged.
    pub write_quorum: usize,
    /// R, the number of replicas that answer a session read.
    pub read_quorum: usize,
    /// Maximum difference between the rates of any two clocks, in parts per million.
    pub drift_ppm: u32,
    /// Interval between two comparisons of clocks while the group has work to do.
    pub repair_every: Duration,
    /// The same interval while all replicas are equal and no garbage is left.
    pub idle_repair_every: Duration,
    /// A message without a response is sent again after this time.
    pub retry_after: Duration,
    /// A peer is unreachable if it has left a message unanswered for this long. Requests that need it fail at once.
    pub silent_after: Duration,
    /// How long a read waits for its session's writes or for a staleness bound, before it is rejected.
    pub catch_up_within: Duration,
    /// The group gives up the last writes of a removed replica if it receives none of them for this long.
    pub hand_over_within: Duration,
    /// A replica recognises the attempts of a write for at least this long.
    pub remember_for: Duration,
    /// After a start, the replica waits for its peers without a limit, instead of `silent_after`.
    pub wait_after_restart: bool,
    /// Interval between two scrubs.
    pub scrub_every: Duration,
    /// Approximate size of one page of a repair, a full copy or a scrub, in bytes.
    pub page_bytes: usize,
    /// Maximum number of requests that may wait in the core. Further requests are rejected as overload.
    pub waiting_max: usize,
}

impl Options {
    /// Default options of a group, with majorities as quorums.
    #[must_use]
    pub fn new(group: GroupId, node: NodeId, conflicts: Conflicts, replication_factor: usize) -> Self {
        Self {
            group,
            root: group,
            node,
            conflicts,
            replication_factor,
            write_quorum: replication_factor / 2 + 1,
            read_quorum: replication_factor / 2 + 1,
            drift_ppm: 10_000,
            repair_every: Duration::from_secs(1),
            idle_repair_every: Duration::from_secs(3),
            retry_after: Duration::from_millis(200),
            silent_after: Duration::from_secs(1),
            catch_up_within: Duration::from_millis(500),
            hand_over_within: Duration::from_secs(60),
            remember_for: Duration::from_secs(120),
            wait_after_restart: false,
            scrub_every: Duration::from_secs(24 * 3600),
            page_bytes: 256 * 1024,
            waiting_max: 10_000,
        }
    }

    /// Asserts the relations of the timers. Operators cannot set them, so only debug builds check them.
    pub(super) fn assert_timers(&self) {
        debug_assert!(self.retry_after < self.silent_after, "one lost message must not make a peer unreachable");
        debug_assert!(self.retry_after < self.hand_over_within, "one lost message must not end a hand-over");
        debug_assert!(self.repair_every <= self.idle_repair_every, "work must not delay the next repair");
    }

    /// The longest time that can pass on any clock while `elapsed` passes on this replica's clock.
    #[must_use]
    pub fn with_drift(&self, elapsed: Duration) -> Duration {
        elapsed + elapsed * self.drift_ppm / 1_000_000
    }
}

/// What a core needs to start, besides its [`Store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// Identity of the replica's data. If it differs from the stored one, the replica may have lost acknowledged
    /// writes. It keeps its objects, but counts for quorums only after it has taken over the data of its peers.
    pub data: DataId,
    /// A number that differs at each start, also on a copy of the disk. The core derives its actor from it.
    pub entropy: u64,
    /// Names the last recovery that dropped an unreadable tail of the journal. After each new one, the replica takes
    /// over the data of its peers again.
    pub dropped_tail: u64,
}

/// One of the ordered maps in which a replica stores its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// Key to [`super::Object`].
    Objects,
    /// One record with the replica's clock and membership, and one with the [`Totals`] of each slot.
    Clock,
    /// Dots to keys, until every replica has seen the dots. Also lists the keys that have garbage at that point.
    Dots,
    /// Keys that need work later, such as the removal of an expired value.
    Tasks,
    /// The recent requests that were applied or replaced.
    Marks,
}

/// A kind of background work that reads. Each kind waits for the disk separately, so that none can starve another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackgroundRead {
    /// Finds the due records of a table.
    Garbage(Table),
    /// Finds the old records of one actor in [`Table::Dots`].
    DotsOf(DataId),
    /// Finds the tasks of orphaned keys after a split.
    OrphanedTasks,
    /// Reads objects to compare them with those of a peer.
    Scrub,
}

/// The core cannot continue. The runner must stop the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The store could not read. The runner knows the cause.
    #[error("cannot read from the store")]
    Unreadable,
    /// A record of this table cannot be decoded.
    #[error("cannot decode a record of the table {0:?}")]
    Damaged(Table),
}

/// Receives the records of a scan. It returns whether the scan continues.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], Option<Bytes>) -> bool;

/// The stored state of one replica. A change is only staged, and is readable at once.
///
/// The changes up to an [`Input::Flush`] must reach the disk atomically, and in order with those of other flushes.
pub trait Store {
    /// Reads one record.
    ///
    /// # Errors
    /// The store cannot read.
    fn get(&mut self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Fault>;

    /// Visits the records from `start` (inclusive) to `end` (exclusive) in a direction. An empty `end` means no end.
    /// It may also visit deleted records, without a value.
    ///
    /// # Errors
    /// The store cannot read.
    fn scan(
        &mut self,
        table: Table,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), Fault>;

    /// Begins reads that do not wait for the disk. Returns false if the last attempt of this kind still waits.
    fn begin_attempt(&mut self, _kind: BackgroundRead) -> bool {
        true
    }

    /// Ends these reads. Returns false if one of them needed the disk. Their results are then invalid.
    fn end_attempt(&mut self, _kind: BackgroundRead) -> bool {
        true
    }

    /// Stages a record. `None` deletes it.
    fn set(&mut self, table: Table, key: &[u8], value: Option<Bytes>);

    /// Whether a key holds no data of clients, so that their scans skip it.
    fn is_reserved(&self, _key: &[u8]) -> bool {
        false
    }

    /// The bytes that all records take on the disk, after compression and with their garbage. `None` if unknown.
    fn disk_bytes(&self) -> Option<u64> {
        None
    }

    /// The slot of a key.
    fn slot_of(&self, key: &[u8]) -> Slot;
}

/// How splits restrict the slots of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slots {
    /// The keys of all other slots are *orphaned*. The [`Store`] must hide their objects. A slot never returns.
    pub kept: SlotSet,
    /// The replica applies the writes of clients only to these slots.
    pub served: SlotSet,
    /// Whether replicas of the group may be forking.
    pub is_splitting: bool,
}

impl Default for Slots {
    fn default() -> Self {
        Self { kept: SlotSet::ALL, served: SlotSet::ALL, is_splitting: false }
    }
}

/// An encoded message between two replicas of a group. It is smaller than 15 MiB. It may be lost, duplicated or
/// reordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message(pub Bytes);

/// The runner's number for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Everything that can happen to a core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time has passed. The core needs a tick every 100 ms or less, but none before [`super::Core::next_tick`].
    Tick,
    /// Ends an iteration of the event loop. The core stages its clock and sends one message per peer. The runner must
    /// pass this input before it writes staged changes to disk, if [`super::Core::needs_flush`].
    Flush,
    /// The changes up to this [`Effect::Persist`] are as durable as the keyspace requires.
    Persisted(WriteId),
    /// The metadata store holds this configuration. The core ignores older versions than its own.
    Configuration(GroupConfiguration),
    /// Like [`Input::Configuration`], for the copy on the runner's disk. It can be much older.
    SavedConfiguration(GroupConfiguration),
    /// The keyspace's options have changed.
    Alter(Box<Options>),
    /// An operator gives up the writes of the members that have lost their data. It has an effect only while
    /// [`Status::needs_forced_start`] holds.
    ForceStart {
        /// The configuration in which the runner has checked the command.
        checked: ConfigVersion,
    },
    /// A message has arrived.
    Message {
        /// The sender.
        from: NodeId,
        /// The message. The core ignores one that it cannot decode.
        message: Message,
    },
    /// Write requests that share one response. The runner has checked sizes, slots and the rules of the mode.
    Write {
        /// Names the request in its [`Effect::Reply`].
        id: RequestId,
        /// The requests.
        requests: Vec<WriteRequest>,
        /// When the core gives up.
        deadline: Mono,
    },
    /// A get or a scan. The runner has replaced limits of 0 by their defaults. A scan returns only keys in
    /// `request.slots`, if that is set.
    Read {
        /// Names the request in its [`Effect::Reply`].
        id: RequestId,
        /// The request.
        request: ReadRequest,
        /// When the core gives up.
        deadline: Mono,
    },
}

/// Everything that a core can ask its runner to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Sends a message at once. The core itself holds back what depends on a disk write.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Makes all staged changes durable. The runner then passes [`Input::Persisted`].
    Persist(WriteId),
    /// Answers a request. Each request gets exactly one reply.
    Reply {
        /// The request.
        id: RequestId,
        /// The response.
        result: Result<Reply, RequestError>,
    },
    /// Lists this replica with its data id in `in_sync`, in place of any other entry of its node. The runner does that
    /// by compare-and-swap, if `replicas` contains the node. It first syncs the replica's data, because placement may
    /// then remove the source of that data. The core repeats the effect until it sees the result.
    Admit,
    /// Removes this replica from `in_sync` in this configuration, by compare-and-swap. The other members have its
    /// writes. The core repeats the effect until it sees the result.
    Leave(ConfigVersion),
    /// Replaces `in_sync` and the epoch by compare-and-swap, because all members have lost their data. The core repeats
    /// the effect until it sees a newer configuration.
    BeginTimeline {
        /// The configuration to change.
        version: ConfigVersion,
        /// Names the new timeline.
        epoch: Epoch,
        /// The members with their new data ids, and this replica. Sorted.
        in_sync: Vec<Member>,
    },
    /// The replica has discarded its data, because the group has continued without that data. The runner reports it.
    Discarded,
}

/// A response, with the facts for its receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// `Written`, `Objects` or `ObjectRows`.
    pub answer: Answer,
    /// The achieved level. `Eventual` for writes.
    pub achieved: Level,
    /// The replicas that stored the write or answered the read.
    pub replicas: Vec<NodeId>,
    /// Required replicas, siblings and the clock for the session token.
    pub quorum: QuorumReceipt,
    /// Upper bound of the staleness of a read, if it can be proved.
    pub staleness: Option<Duration>,
    /// Proof of that bound.
    pub basis: StalenessBasis,
    /// Number of message rounds that the response waited for.
    pub rounds: u32,
}

/// Counts of events since the core started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Values that lost against a concurrent write under `last_writer_wins`. Each replica counts those that it sees.
    pub dropped_writes: u64,
    /// Objects that a read repaired, on this replica or on a peer.
    pub read_repairs: u64,
    /// Bytes sent for background repair, including comparisons of clocks and full copies.
    pub repair_bytes: u64,
    /// Full copies that this replica has completed.
    pub full_copies: u64,
    /// Objects that a scrub found to be wrong. Any value above 0 means a bug or a bad disk.
    pub scrub_differences: u64,
    /// Completed scrubs.
    pub scrubs: u64,
}

/// What a replica stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Keys with a value. An expired value counts until it is removed.
    pub keys: u64,
    /// Keys with more than one value, under `conflicts = siblings`.
    pub keys_with_siblings: u64,
    /// Size of all keys and objects, in bytes. Tombstones count until they are removed.
    pub bytes: u64,
}

impl Totals {
    /// Subtracts `old` and adds `new`.
    pub(super) fn replace(&mut self, old: Self, new: Self) {
        self.keys = (self.keys + new.keys).saturating_sub(old.keys);
        self.keys_with_siblings =
            (self.keys_with_siblings + new.keys_with_siblings).saturating_sub(old.keys_with_siblings);
        self.bytes = (self.bytes + new.bytes).saturating_sub(old.bytes);
    }

    /// The keys and the bytes.
    #[must_use]
    pub fn size(self) -> DataSize {
        DataSize { keys: self.keys, bytes: self.bytes }
    }
}

/// A replica's view of one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// Whether the configuration lists the peer in `in_sync`.
    pub in_sync: bool,
    /// Whether the peer answers.
    pub reachable: bool,
    /// Time since the peer's last message, or since the start of this core.
    pub silent: Duration,
    /// Writes of this replica that the peer is not known to have.
    pub backlog: u64,
    /// For how long the peer has blocked garbage collection.
    pub blocking: Duration,
}

/// A replica's view of itself and its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Identity of the replica's data.
    pub data: DataId,
    /// Version of the newest configuration that the replica knows, from the metadata store or from a peer.
    pub version: ConfigVersion,
    /// Whether the replica has taken over the data and counts for quorums.
    pub ready: bool,
    /// Whether so many members have lost their data that acknowledged writes may be missing. The replica then rejects
    /// requests, until [`Input::ForceStart`].
    pub needs_forced_start: bool,
    /// Whether the replica is ready and reaches enough members for a write.
    pub accepts_writes: bool,
    /// The replicas for which writes wait, because they may not know about a removal and could form a quorum.
    pub fenced_by: Vec<NodeId>,
    /// Whether the replica was removed, and the remaining replicas have all its writes.
    pub handed_over: bool,
    /// The staleness bound that the replica can prove without a message.
    pub staleness: Option<Duration>,
    /// Number of actors in the clock.
    pub actors: usize,
    /// Number of writes in the dot index.
    pub indexed: u64,
    /// Number of requests that wait in the core.
    pub waiting: usize,
    /// The other replicas.
    pub peers: Vec<PeerStatus>,
    /// What the replica stores.
    pub totals: Totals,
    /// Counts of events.
    pub counts: Counts,
}
