//! The faults of a run.
//!
//! `injection` starts random faults: `crashes`, `partitions`, and faults of disks and clocks. Features add
//! [`lasting`] faults, a [`flapping`] node, a node [`without_store`], and changes of the mode.

pub mod flapping;
pub mod lasting;
pub mod limited_disks;
pub mod without_store;

pub(crate) mod read_leases;

mod crashes;
mod injection;
mod mode_changes;
mod partitions;

use crate::environment::network::Endpoint;
use fulcrum_types::NodeId;

/// A kind of random fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Fault {
    /// A node crashes, loses unsynced data and restarts later.
    Crash,
    /// All nodes crash at once.
    CrashAll,
    /// A node crashes and loses its disk, if the replication mode tolerates the loss.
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
    /// A disk completes no requests.
    DiskStall,
    /// A disk is 2 to 50 times slower.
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
    Drain,
    /// All nodes of a zone crash, or the zone is partitioned from the other zones.
    LostZone,
    /// Messages from one zone to another take up to 2 s longer.
    OneWayDelay,
    /// Another program takes the free space of a [limited disk](limited_disks).
    DiskFill,
    /// A backup with a read lease loses its peers and the metadata store, but not its clients.
    HolderCutOff,
    /// A primary restarts within the read leases that it has granted.
    QuickRestart,
}

impl Fault {
    /// The faults that the profile `swarm` selects from. Features add the others.
    pub(crate) const SWARM: [Fault; 16] = [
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

/// The end of a fault.
#[derive(Debug)]
pub enum FaultEnd {
    /// Restores these directed links.
    Partition(Vec<(Endpoint, Endpoint)>),
    /// Restores the network quality of the plan.
    Storm,
    /// Restores the disk speed of the plan.
    DiskSlow(NodeId),
    /// Restores the delay of the plan from the first zone to the second.
    OneWayDelay(usize, usize),
}
