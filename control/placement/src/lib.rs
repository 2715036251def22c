//! Decides which nodes hold the replicas of each group, and which replica is the primary. The code is pure: it reads no
//! clock and performs no I/O.
//!
//! # Guarantees
//! - A group that has permanently lost replicas gets new ones on live nodes, spread over as many zones as possible.
//! - No two replicas of a group are placed on one machine, except a replica and its replacement. If nodes come to share
//!   a machine, their replicas count as one, and the group gets a new replica elsewhere.
//! - No replica is added outside the `zones` of its keyspace, even if its group then stays short.
//! - Replicas and primaries are spread over the nodes by number, size and load. A new node receives its share.
//! - A replica goes only to a disk with [room](crate::space). Disks fill evenly, and replicas leave one above 80 %.
//! - No change loses a committed write that a live node has. No change triggers an endless series of further changes.
//! - In a healthy, balanced cluster nothing moves.
//!
//! # Protocol
//! One node of the cluster acts at a time, selected by a lease in the metadata store. It repeatedly reads a
//! [`ClusterState`]: nodes with their leases and groups with their configurations, at one revision. Each reading is the
//! input of a [`Placement::step`]. The effects are compare-and-swaps against the state that was read, and requests to
//! transfer the primary role. A node that is isolated from its peers counts as one without a lease.
//!
//! 1. *Add first.* A node is **leaving** if it has had no lease for `rebuild_after`, or if it is draining. A group with
//!    a replica on a leaving node gets a learner on another node. The group's primary brings the learner up to date and
//!    adds it to the in-sync set.
//! 2. *Then remove.* A replica is removed only if the group keeps its required number of in-sync members on nodes that
//!    are alive and not leaving. Placement never changes the in-sync set, because only the primary may do that. An
//!    in-sync replica is first removed from `replicas`. Its data can be deleted only after the primary has also removed
//!    it from the in-sync set. A lost replica outside the in-sync set goes earlier if the group has two extra replicas
//!    and needs another one. So does one of two in-sync members on a machine, if another replica is down.
//!    In a group with two extra replicas that needs another one, draining members count towards the required number.
//! 3. *Limit the load.* Each node receives one replica at a time. A machine sends and receives at most `rebuilds` each.
//!    While at least half of the machines are down, no rebuild starts. Dead nodes count only if they hold replicas
//!    and are not draining.
//! 4. *Balance the primaries.* Each `rebalance_interval` allows one transfer per 16 groups, between in-sync members.
//!    Up to 8 run at a time. No transfer starts within `failover_cooldown` of a failover, in a group that is
//!    under-replicated, or while a dead node is not yet leaving.
//! 5. *Balance the replicas.* If the cluster has been unbalanced for `rebalance_after`, placement **relocates**
//!    replicas of healthy groups by steps 1 to 3. A relocation widens the spread of a group over zones, relieves a
//!    disk, or evens out the nodes. A group stays while it splits. On a disk that is at most half full, it also stays
//!    until it has dropped its orphaned keys. The relief of a disk does not wait for `rebalance_after`.
//! 6. *Keep the primary zone.* Rebuilds and relocations give a group a replica in its keyspace's `primary_zone`. The
//!    primary moves there when that replica has been in sync, and the group without a failover, for
//!    `failover_cooldown`. Up to 8 such transfers run at a time. Balancing moves neither out of the zone.
//!    Keyspaces without a primary zone keep their share of that zone.
//! 7. *Split.* Placement plans splits of healthy groups, for a scale, for size and for load. The nodes carry them out.
//! 8. *Move.* A group replaces its replicas outside its `zones` one at a time, by steps 1 to 3. They count as members
//!    until then. A move waits for repairs, but for no timer of balancing. The group does not split meanwhile.
//!
//! Groups in `raft` and `paxos` change their voters themselves, one at a time, until the voters match `replicas`. Two
//! rules differ for them:
//! - A dead voter stays in the in-sync set until its node leaves `replicas`. Being in sync therefore does not prove
//!   that a replica is alive.
//! - A group of 2n voters survives no more failures than a group of 2n - 1. Placement therefore removes a replaced
//!   voter as soon as its replacement becomes a voter, even if other voters are dead.
//!
//! Groups in `leaderless` have no primary. These rules differ for them:
//! - A learner adds itself to the in-sync set when it has taken over the data. A dead replica stays in the set.
//! - One change removes a replica from `replicas`, from the in-sync set and from the cluster map. Its node keeps the
//!   data until the remaining replicas have all its writes.
//! - Dead members stay while they can have the only copies of acknowledged writes. The group then gets no learner.
//! - A drain overrides that. Placement removes a member that is draining and has had no lease for `rebuild_after`, and
//!   then adds its replacement. Such a rebuild does not count towards `rebuilds` once it runs.
//!
//! The node that runs placement keeps only timers in memory, for example how long a node has had no lease. The timers
//! restart if placement becomes active on another node, or if the cluster state could not be read. Time without a lease
//! counts only while placement observes it.
//!
//! # Modules
//! `cluster_state` is the input, `assessment` summarises it, `core` keeps the timers, `turn` decides repairs, and
//! `choose` selects their nodes. `balance` decides relocations and transfers with the help of `weights`. `disks`
//! accounts for space, `stalls` finds learners that lack it, and `shortage` tells when the whole cluster does.
//! `overheads` measures what else takes space, `copies` limits the work of each machine, and `splits` plans splits.
//! `moves` reports the data outside the zones of each keyspace. `create` lays out a new keyspace, and [`ring`] assigns
//! slots to groups.
//!
//! # Limitations
//! - All nodes count as equally powerful. The load of a group counts for each of its replicas, even if it is only reads.
//! - Rebuilds and drains choose nodes by replicas per capacity. Balancing corrects for size and load afterwards.
//! - Only single changes are considered. Nodes can stay unbalanced if balancing them needs a swap or a chain.

mod assessment;
mod balance;
mod choose;
mod cluster_state;
mod copies;
mod core;
mod create;
mod disks;
mod effect;
mod members;
mod moves;
mod overheads;
pub mod ring;
mod shortage;
pub mod space;
mod splits;
mod stalls;
#[cfg(test)]
mod tests;
mod turn;
mod weights;

pub use assessment::{Assessment, Draining, assess};
pub use choose::{Load, place, zone_counts};
pub use cluster_state::{
    ClusterState, Contents, DiskReport, GroupEntry, KeyspaceEntry, Measurements, NodeEntry, PlacementTimeouts,
    SURVEY_INTERVAL_MAX, StoredHistory, StoredReplica, Usage,
};
pub use core::Placement;
pub use create::{AddKeyspace, UnsuitableNodes};
pub use effect::{Effect, Reason, RebuildBlocked, SplitObstacle, SplitProposal, SplitReason};
pub use moves::{MoveObstacle, MoveStatus, ZoneShortage};
pub use shortage::DiskShortage;
pub use splits::ScaleStatus;
pub use stalls::{Rebuild, STALLED_AFTER};

/// The searches spend a fifth of their time in the allocator of the system.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
