//! The events of a recording. The page receives them as JSON.

use fulcrum_types::{Epoch, GroupId, Index, LogPosition, Mode, NodeId, Role};
use serde::{Serialize, Serializer};
use std::net::SocketAddr;

/// The position of a message's [`Event::Sent`] in its recording.
pub(super) type MessageId = usize;

/// A sender or recipient of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Party {
    /// A shard-node.
    Node(NodeId),
    /// A router with its coordinator, named by its port.
    Router(u32),
    /// A client that sends a request directly to a node. It has no Lamport clock.
    Client,
    /// The metadata store.
    Store,
}

impl Party {
    /// The router that listens at `address`.
    pub(crate) fn router(address: SocketAddr) -> Self {
        Self::Router(address.port().into())
    }
}

impl From<NodeId> for Party {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

impl Serialize for Party {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Node(node) => serializer.collect_str(node),
            Self::Router(port) => serializer.serialize_str(&format!("router{port}")),
            Self::Client => serializer.serialize_str("client"),
            Self::Store => serializer.serialize_str("store"),
        }
    }
}

/// What a message does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Shows that the sender is alive, or compares the states of leaderless replicas.
    #[default]
    Heartbeat,
    /// Carries log entries.
    Append,
    /// Confirms entries, a heartbeat or leaderless writes.
    Acknowledge,
    /// Reports that entries do not fit the sender's log.
    Mismatch,
    /// Tells a replica that its epoch or configuration is old.
    Stale,
    /// Belongs to the transfer of a snapshot.
    Snapshot,
    /// Asks for the extent of a log, before an election.
    Canvass,
    /// Answers a canvass.
    CanvassReply,
    /// Asks for a vote.
    RequestVote,
    /// Gives a vote.
    Vote,
    /// Asks a voter for the entries that the winner of an election lacks.
    Fetch,
    /// Carries those entries.
    Fetched,
    /// Asks a backup to take over in a planned transfer.
    TakeOver,
    /// Passes a leaderless write to a peer.
    Store,
    /// Carries leaderless writes that the recipient has missed.
    Repair,
    /// Asks for values.
    Read,
    /// Asks for a write.
    Write,
    /// Runs a transaction that touches one group.
    Transact,
    /// Asks a participant to prepare a transaction.
    Prepare,
    /// Asks the home group for the last vote, which commits the transaction.
    Commit,
    /// Asks a participant for its vote, which is no if it has not voted.
    Close,
    /// Asks a participant for its vote or the decision.
    LookUp,
    /// Tells a participant the decision.
    Resolve,
    /// Tells a group that all participants know the decision.
    Forget,
    /// A step of a split, or a replica's report on it.
    Split,
    /// Asks the metadata store to change a group's configuration.
    CompareAndSwap,
    /// Answers a request.
    Reply,
    /// Answers a request with an error.
    Error,
    /// Any other message.
    Other,
}

/// Why a message exists. The page hides all but the last kind by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Traffic {
    /// A timer or a poll of the console caused it.
    #[default]
    Heartbeat,
    /// The lab's workload caused it.
    Workload,
    /// A scenario, a user or a fault caused it.
    Foreground,
}

/// When an event happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Stamp {
    /// Time since the start of the recording, in microseconds.
    pub at_us: u64,
    /// The Lamport time, or 0 if the event has none. The clocks count no heartbeats, reads or messages of the workload.
    pub lamport: u64,
}

/// A recorded message.
#[derive(Clone, Debug)]
pub struct Message {
    /// The sender.
    pub from: Party,
    /// The recipient.
    pub to: Party,
    /// The group that the message belongs to.
    pub group: GroupId,
    /// What the message does.
    pub kind: Kind,
    /// The sender's epoch in a message between ordered replicas, or the proposed one in a compare-and-swap. Otherwise 0.
    pub epoch: u64,
    /// The content in a few words, such as `cart = tea`.
    pub text: String,
    /// The sending.
    pub sent: Stamp,
    /// The arrival. `None` if the message is lost or still in flight.
    pub arrived: Option<Stamp>,
    /// Whether the recipient was already in a later epoch.
    pub is_rejected: bool,
}

/// One value of a leaderless key, with its dot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct DottedValue {
    pub(super) key: String,
    pub(super) text: String,
    /// Actors are text, because JavaScript has no numbers of 64 bits.
    pub(super) actor: String,
    pub(super) counter: u64,
}

/// The content of a message, reduced to a bounded size.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Content {
    pub(super) kind: Kind,
    pub(super) traffic: Traffic,
    pub(super) epoch: Epoch,
    pub(super) text: String,
    /// The log position that the message is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) position: Option<LogPosition>,
    /// The first log entries that do not belong to the workload.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) entries: Vec<(LogPosition, Kind, String)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) values: Vec<DottedValue>,
    /// The request that this message answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request: Option<MessageId>,
    /// Whether the message is a read or answers one.
    pub(super) is_read: bool,
    #[serde(skip)]
    pub(super) pairing: Pairing,
}

/// Connects a message between replicas with its response. A response has the [`Traffic`] of its cause.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Pairing {
    #[default]
    None,
    /// The response names this log index or request number.
    Awaits(u64),
    /// Answers the request with this number.
    Answers(u64),
    /// Acknowledges all entries up to this index.
    Through(u64),
}

/// The state of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Replica {
    pub(super) at: Party,
    pub(super) group: GroupId,
    pub(super) keyspace: String,
    pub(super) mode: Mode,
    pub(super) role: Role,
    pub(super) epoch: Epoch,
    pub(super) in_sync: Vec<NodeId>,
    pub(super) last: Index,
    pub(super) commit: Index,
    /// The first index of the log's last epochs.
    pub(super) epoch_starts: Vec<(Epoch, Index)>,
    pub(super) locked_keys: usize,
    /// The actor of a leaderless replica, its vector clock, and its values of the keys that were written last.
    pub(super) actor: String,
    pub(super) clock: Vec<(String, u64)>,
    pub(super) values: Vec<DottedValue>,
}

/// The faults that are in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Faults {
    pub(crate) labels: Vec<String>,
    pub(crate) killed: Vec<NodeId>,
    pub(crate) paused: Vec<NodeId>,
    /// The nodes and routers whose zone is lost.
    pub(crate) in_lost_zone: Vec<Party>,
    /// The nodes that cannot reach the metadata store.
    #[serde(skip)]
    pub(crate) without_store: Vec<NodeId>,
}

/// Something that has happened.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Event {
    Sent {
        from: Party,
        to: Party,
        group: GroupId,
        #[serde(flatten)]
        content: Content,
    },
    Arrived {
        message: MessageId,
        is_rejected: bool,
    },
    /// A fault keeps a message from its recipient. If the fault ends in time, the arrival can still follow.
    Lost {
        message: MessageId,
    },
    Replica(Replica),
    Faults(Faults),
    Crashed {
        at: Party,
    },
    Restarted {
        at: Party,
    },
    Disconnected {
        at: Party,
        peer: Party,
    },
    Step {
        text: String,
    },
    Mark {
        at: Party,
        text: String,
        /// Whether the page marks this step when it opens the first diagram.
        is_conclusion: bool,
    },
    /// The line of a router has the name of its only client.
    Named {
        at: Party,
        name: String,
    },
    /// The page opens the diagrams at `from_us`, or else at this event.
    Moment {
        from_us: Option<u64>,
    },
}

/// An event with its time.
#[derive(Clone, Debug, Serialize)]
pub(super) struct TimedEvent {
    #[serde(flatten)]
    pub(super) stamp: Stamp,
    #[serde(flatten)]
    pub(super) event: Event,
}
