//! The actions of the model, and their commands in a script.

use fulcrum_types::NodeId;
use std::fmt;

/// The length of one step of the clocks. A lease of 222 ms lasts one step. A promise of 225 ms lasts two steps, or only
/// one on a clock that is 0.9 % fast.
pub const STEP_MS: u64 = 112;

/// A queue of packets in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Link(NodeId, NodeId),
    /// The responses of the metadata store to a node.
    Answers(NodeId),
    /// The compare-and-swaps whose results a node awaits.
    Swaps(NodeId),
    /// The compare-and-swaps that a node has given up. Each can take effect at any time, or never.
    Late(NodeId),
}

impl Channel {
    /// A number that no other channel has.
    pub fn number(self) -> u64 {
        match self {
            Self::Link(from, to) => 10 * from.0 + to.0,
            Self::Answers(id) => 40 + id.0,
            Self::Swaps(id) => 50 + id.0,
            Self::Late(id) => 60 + id.0,
        }
    }
}

/// Channels whose packets wait while time passes. The delay ends when one of the packets arrives. A delayed link keeps
/// only its oldest message, because the orders of a long backlog would multiply the states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Delay {
    Link(NodeId, NodeId),
    /// All links from and to a node.
    Peers(NodeId),
    /// Both directions between a node and the metadata store.
    Store(NodeId),
}

impl Delay {
    pub fn covers(self, channel: Channel) -> bool {
        match (self, channel) {
            (Self::Link(a, b), Channel::Link(from, to)) => a == from && b == to,
            (Self::Peers(id), Channel::Link(from, to)) => id == from || id == to,
            (Self::Store(id), Channel::Answers(node) | Channel::Swaps(node)) => id == node,
            _ => false,
        }
    }
}

/// [`crate::script`] describes the command of each action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// One step of time passes, and each node ticks. It can begin a new delay.
    Pass(Option<Delay>),
    Deliver(NodeId, NodeId),
    Answer(NodeId),
    Swap(NodeId),
    Land(NodeId, usize),
    /// A slow disk completes one write.
    Persist(NodeId),
    Write(NodeId),

    Drop(NodeId, NodeId),
    Overtake(NodeId, NodeId),
    Timeout(NodeId),
    Watch(NodeId),
    Disconnect(NodeId, NodeId),
    Restart(NodeId),
    Wipe(NodeId),
    Slow(NodeId),
    Read(NodeId),
    HandOver(NodeId),
    Leave(NodeId),
}

/// The kinds of actions that count towards [`super::Bounds::faults`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A link, all links of a node, or its connection to the metadata store stop for any length of time.
    Delay,
    /// A link loses a message, or its newest message overtakes the others.
    Disorder,
    /// A compare-and-swap gets an unknown outcome, and can still take effect.
    Timeout,
    /// A node learns the current record without having asked.
    Watch,
    /// A node sees its connection to a peer close, although messages may still arrive.
    Disconnect,
    Restart,
    /// A node restarts with an empty disk.
    Wipe,
    /// From now on, each write of a disk takes any length of time.
    Slow,
    /// A read that changes a replica: it requests a read lease, or waits for a confirming round.
    Read,
    /// A primary hands over, or a backup announces that it will stop.
    Drain,
}

impl Action {
    pub fn fault(self) -> Option<Fault> {
        Some(match self {
            Self::Pass(Some(_)) => Fault::Delay,
            Self::Drop(..) | Self::Overtake(..) => Fault::Disorder,
            Self::Timeout(_) => Fault::Timeout,
            Self::Watch(_) => Fault::Watch,
            Self::Disconnect(..) => Fault::Disconnect,
            Self::Restart(_) => Fault::Restart,
            Self::Wipe(_) => Fault::Wipe,
            Self::Slow(_) => Fault::Slow,
            Self::Read(_) => Fault::Read,
            Self::HandOver(_) | Self::Leave(_) => Fault::Drain,
            _ => return None,
        })
    }

    /// The same action in a world that has no other packet.
    pub fn with_first_packet(self) -> Self {
        if let Self::Land(id, _) = self { Self::Land(id, 0) } else { self }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass(_) => write!(f, "jump {STEP_MS} lossy"),
            Self::Deliver(from, to) => write!(f, "deliver {from} {to}"),
            Self::Answer(id) => write!(f, "answer {id}"),
            Self::Swap(id) => write!(f, "swap {id}"),
            Self::Land(id, number) => write!(f, "land {id} {number}"),
            Self::Persist(id) => write!(f, "persist {id} 1"),
            Self::Write(id) => write!(f, "propose {id} x"),
            Self::Drop(from, to) => write!(f, "drop {from} {to}"),
            Self::Overtake(from, to) => write!(f, "overtake {from} {to}"),
            Self::Timeout(id) => write!(f, "timeout {id}"),
            Self::Watch(id) => write!(f, "notify {id}"),
            Self::Disconnect(peer, id) => write!(f, "disconnect {peer} {id}"),
            Self::Restart(id) => write!(f, "start {id}"),
            Self::Wipe(id) => write!(f, "wipe {id}\nstart {id}"),
            Self::Slow(id) => write!(f, "slow {id}"),
            Self::Read(id) => write!(f, "read {id} local"),
            Self::HandOver(id) => write!(f, "handover {id}"),
            Self::Leave(id) => write!(f, "leave {id}"),
        }
    }
}
