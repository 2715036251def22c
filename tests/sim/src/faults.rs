//! The faults of a simulation run, and their names in the summary.

use std::fmt;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node crashes, loses unsynced data and restarts later.
    Crash,
    /// All nodes crash at once.
    CrashAll,
    /// A node crashes and loses its disk. The simulation injects this fault only if the replication mode tolerates the
    /// loss.
    Wipe,
    /// A node is paused, as by `SIGSTOP`. The node receives all queued messages when it resumes.
    Pause,
    /// A node is partitioned from the others, and in some cases from its clients.
    Isolate,
    /// A network partition divides the cluster into two parts.
    Split,
    /// A node can send but not receive, or receive but not send.
    OneWay,
    /// Two nodes cannot communicate with each other, but both reach all other nodes.
    Link,
    /// The whole network loses, duplicates and delays many messages.
    Storm,
    /// A disk completes no requests for a while.
    DiskStall,
    /// A disk is slow for a while.
    DiskSlow,
    /// A clock changes its rate, within the limit of the plan.
    ClockRate,
    /// A wall clock jumps.
    WallJump,
    /// No node can reach the metadata store.
    MetadataOutage,
    /// One node cannot reach the metadata store.
    MetadataPartition,
    /// An operator asks a primary to hand over its role.
    HandOver,
    /// A node is asked to stop. It hands over its primaries, leaves the in-sync sets, stops and restarts later.
    /// [`Fault::ALL`] omits this fault, so that existing seeds produce the same runs. See
    /// [`super::plan::Plan::drains`].
    Drain,
    /// All nodes of a zone crash, or the zone is partitioned from the other zones. Only in runs with zones.
    LostZone,
    /// Messages from one zone to another take up to 2 s longer. Only in runs with zones.
    OneWayDelay,
}

impl Fault {
    /// The faults that a plan selects from.
    pub const ALL: [Fault; 16] = [
        Fault::Crash,
        Fault::CrashAll,
        Fault::Wipe,
        Fault::Pause,
        Fault::Isolate,
        Fault::Split,
        Fault::OneWay,
        Fault::Link,
        Fault::Storm,
        Fault::DiskStall,
        Fault::DiskSlow,
        Fault::ClockRate,
        Fault::WallJump,
        Fault::MetadataOutage,
        Fault::MetadataPartition,
        Fault::HandOver,
    ];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Crash => "crash",
            Fault::CrashAll => "crash of all nodes",
            Fault::Wipe => "lost disk",
            Fault::Pause => "pause",
            Fault::Isolate => "isolated node",
            Fault::Split => "split network",
            Fault::OneWay => "one-way partition",
            Fault::Link => "partitioned link",
            Fault::Storm => "network storm",
            Fault::DiskStall => "disk stall",
            Fault::DiskSlow => "slow disk",
            Fault::ClockRate => "clock rate",
            Fault::WallJump => "wall clock jump",
            Fault::MetadataOutage => "metadata outage",
            Fault::MetadataPartition => "metadata partition",
            Fault::HandOver => "hand-over",
            Fault::Drain => "drain",
            Fault::LostZone => "lost zone",
            Fault::OneWayDelay => "one-way delay",
        })
    }
}
