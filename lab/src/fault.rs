//! The one list of faults. The lab, the simulated cluster and the chaos tool each execute a part of it.
//!
//! A [`Fault`] says what happens to a **target**. Each world selects its targets in its own way, because their clusters
//! have different members.

use fulcrum_types::NodeId;
use std::fmt;
use std::time::Duration;

/// A flapping fault is present for this long, and then absent for as long.
pub const FLAP: Duration = Duration::from_secs(2);

/// What happens to a target, until the fault ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    // The process.
    /// The process ends without cleanup, as by SIGKILL. It restarts with the same data.
    Kill,
    /// The process shuts down gracefully, as by SIGTERM, and restarts. A node first transfers its primaries.
    Drain,
    /// The process does not run, as after SIGSTOP. Its connections stay open.
    Pause,
    /// The process runs for 10 ms of every 100.
    SlowCpu,
    /// The wall clock is ahead by this number of seconds, or behind if it is negative.
    JumpClock(i64),

    // The links.
    /// The links to these peers deliver nothing.
    Partition(Peers, Direction),
    /// The links to these peers deliver nothing for 2 s in every 4.
    Flap(Peers, Direction),
    /// The links to these peers deliver after this delay, in order.
    Delay(Peers, Direction, Duration),
    /// A firewall resets all connections.
    Reject,
    /// All links carry 50 kB/s, with up to 60 ms of further delay.
    Congest,
    /// Each request for a vote arrives after its election.
    DelayVotes,

    // The disk.
    /// The node is killed, and restarts with an empty disk.
    LoseDisk,
    /// The disk is full.
    FillDisk,
    /// An fsync takes 150 ms.
    SlowSync,
    /// All fsyncs hang.
    StallSync,
    /// An fsync fails, which makes the node exit.
    FailSync,

    // Several members.
    /// A fault of the target's machine.
    Machine(MachineFault),
    /// A fault of the target's zone.
    Zone(ZoneFault),
    /// The target and one router are partitioned from all other members.
    Minority,
    /// The target is partitioned from the other nodes, and then killed. Only its disk has the last writes.
    KillUnheard,
    /// The target is killed, and the other nodes are partitioned. Only one of them, the hub, reaches all the others.
    /// The hub lacks the most recent writes.
    KillLeavingHub,
    /// All members of the target's kind are replaced one after another, like an upgrade. This fault ends by itself.
    RollOut,
}

impl Fault {
    /// The target reaches no other member, and none reaches it.
    pub const ISOLATE: Self = Self::Partition(Peers::All, Direction::Both);
}

/// The members at the other end of the target's faulty links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// All other members.
    All,
    /// The other nodes.
    Nodes,
    /// Every second of the other nodes. The remaining nodes reach both sides.
    SomeNodes,
    /// One node.
    Node(NodeId),
    /// The metadata store.
    Etcd,
    /// The routers.
    Routers,
}

/// The directions in which links have a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From and to the target.
    Both,
    /// To the target.
    In,
    /// From the target.
    Out,
}

impl Direction {
    /// Returns the other end of a link, if it is a link of `target` in this direction.
    pub fn peer<Member: PartialEq>(self, target: Member, from: Member, to: Member) -> Option<Member> {
        match self {
            Self::Both | Self::Out if from == target => Some(to),
            Self::Both | Self::In if to == target => Some(from),
            _ => None,
        }
    }
}

/// A fault of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// The machine and everything on it is paused.
    Pause,
    /// The machine is killed and started again.
    Restart,
    /// The machine is drained, as for maintenance.
    Drain,
}

/// A fault of a whole zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneFault {
    /// The zone reaches no other zone. Its router still reaches its nodes.
    Partitioned,
    /// Nothing in the zone sends or receives, as in a power cut. Only the lab's first router keeps its other
    /// connections, because it serves the page.
    Lost,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("SIGKILL"),
            Self::Drain => f.write_str("SIGTERM"),
            Self::Pause => f.write_str("SIGSTOP"),
            Self::SlowCpu => f.write_str("a tenth of a CPU"),
            Self::JumpClock(seconds) => write!(f, "wall clock off by {seconds} s"),

            Self::Partition(peers, Direction::Both) => write!(f, "partitioned from {peers}"),
            Self::Partition(peers, Direction::In) => write!(f, "partitioned from {peers}, cannot receive"),
            Self::Partition(peers, Direction::Out) => write!(f, "partitioned from {peers}, cannot send"),
            Self::Flap(..) => f.write_str("links flapping"),
            Self::Delay(_, _, by) => write!(f, "links delayed by {} ms", by.as_millis()),
            Self::Reject => f.write_str("connections reset"),
            Self::Congest => f.write_str("links congested"),
            Self::DelayVotes => f.write_str("votes delayed"),

            Self::LoseDisk => f.write_str("SIGKILL and loss of the disk"),
            Self::FillDisk => f.write_str("disk full"),
            Self::SlowSync => f.write_str("fsync slow"),
            Self::StallSync => f.write_str("fsync hangs"),
            Self::FailSync => f.write_str("fsync fails"),

            Self::Machine(MachineFault::Pause) => f.write_str("machine paused"),
            Self::Machine(MachineFault::Restart) => f.write_str("machine killed"),
            Self::Machine(MachineFault::Drain) => f.write_str("machine drained"),
            Self::Zone(ZoneFault::Partitioned) => f.write_str("zone cut off"),
            Self::Zone(ZoneFault::Lost) => f.write_str("zone lost"),
            Self::Minority => f.write_str("partitioned from all other members, together with a router"),
            Self::KillUnheard => f.write_str("partitioned from its peers, then SIGKILL"),
            Self::KillLeavingHub => f.write_str("SIGKILL; the surviving nodes can reach only one hub node"),
            Self::RollOut => f.write_str("rolling replacement of all members of its kind"),
        }
    }
}

impl fmt::Display for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all other members"),
            Self::Nodes => f.write_str("the other nodes"),
            Self::SomeNodes => f.write_str("some nodes"),
            Self::Node(node) => write!(f, "node-{}", node.0),
            Self::Etcd => f.write_str("etcd"),
            Self::Routers => f.write_str("the routers"),
        }
    }
}
