//! A fault interrupts a change of the mode. The group must keep the guarantees of its modes, and carry out the last
//! request after the faults.

use super::Part::{OneOf, Steps};
use super::Search;

pub const INTERRUPTED_CHANGE: Search = Search {
    name: "a fault interrupts a change of the mode",
    parts: &[
        OneOf(&[
            "cluster async 3; run 3000; alter sync",
            "cluster async 3; run 3000; isolate n1; write lost; run 3000; heal; alter sync",
            "cluster async 3; run 3000; crash n1; run 3000; boot n1; run 1000; alter sync",
            "cluster sync 3; run 3000; alter async",
            "cluster sync 3; run 3000; alter raft",
            "cluster raft 3; run 3000; alter paxos",
            "cluster paxos 3; run 3000; alter sync",
            // The second request replaces or cancels the first.
            "cluster raft 3; run 3000; alter sync; alter async",
            "cluster raft 3; run 3000; alter sync n1; steps 3; alter raft",
            "cluster sync 3; run 3000; alter async n1; steps 1; alter sync",
        ]),
        OneOf(&["metadata up", "metadata answers-lost", "metadata late"]),
        OneOf(&["write a", "slow B; slow C; write a; settle"]),
        OneOf(&["inform A B C"]),
        Steps(10),
        OneOf(&["write b; steps 1"]),
        OneOf(&["crash A", "isolate A; blind A", "handover A", "crash A; crash B; crash C; boot B C"]),
        OneOf(&["land; metadata up; resume B; resume C", "metadata up; resume B; resume C; run 1500; land"]),
        OneOf(&["write c; run 3000; write d; read A linearizable; read B local; recover"]),
    ],
    finds: &["ChangeBeforeCaughtUp", "CommitWhileModeUnsettled"],
};

/// No failover may lose a step of a transaction, even if the group has changed to `async`.
pub const STEP_OF_A_TRANSACTION: Search = Search {
    name: "a transaction continues during a change to async",
    parts: &[
        OneOf(&["cluster sync 3; run 3000; alter async A B C"]),
        Steps(6),
        OneOf(&["", "isolate n1", "partition n1 A"]),
        OneOf(&["write step"]),
        Steps(4),
        OneOf(&["crash n1", "crash A; crash B; crash C; boot B C"]),
        OneOf(&["run 3000; write a; recover"]),
    ],
    finds: &["CommitPastProtected"],
};
