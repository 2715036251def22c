//! The disk of node `A` loses acknowledged entries, and keeps its data id. The disk version reveals nothing. Other
//! replicas are often down meanwhile, for longer than a restarted replica waits by default.

use super::Part::OneOf;
use super::{Part, Search};

/// Before the copy, a peer can fall behind or leave the in-sync set.
const COPY: Part = OneOf(&[
    "run 3000; copy A",
    "run 3000; write a; settle; copy A",
    "run 3000; crash B; write a; run 100; copy A",
    "run 3000; crash B; run 2000; copy A",
    "run 3000; crash C; run 2000; copy A",
]);
/// The copy lacks writes, and sometimes also a failover or the return of a peer.
const LATER_WRITES: Part = OneOf(&[
    "write b; run 100",
    "write b; steps 2",
    "boot B C; run 2000; write b; run 100",
    "crash n1; run 3000; boot n1; run 2000; write b; run 100",
]);
const OTHER_CRASHES: Part = OneOf(&["", "crash B", "crash C", "crash B; crash C"]);
/// The node starts with at most one peer.
const STARTS: Part = OneOf(&["boot A", "boot A B", "boot C; run 250; boot A"]);
const RECOVERY: Part = OneOf(&["write c; recover", "run 9000; write c; run 100; recover"]);

/// The replica waits for its peers, so no acknowledged entry may be lost.
pub const ONE_OLD_DISK: Search = Search {
    name: "one disk is old",
    parts: &[
        OneOf(&[
            "cluster sync 3",
            "cluster sync 3 min=1 wait=true",
            "cluster raft 3 wait=true",
            "cluster paxos 3 wait=true",
        ]),
        COPY,
        LATER_WRITES,
        OneOf(&["revert A"]),
        OTHER_CRASHES,
        STARTS,
        RECOVERY,
    ],
    finds: &["TrustLoneLog", "TrustOldCopy", "IgnoreWaitAfterRestart"],
};

/// The recovery drops the last writes and reports that, or finds an empty disk. No acknowledged entry may be lost.
pub const REPORTED_LOSS: Search = Search {
    name: "a disk is torn or empty",
    parts: &[
        OneOf(&["cluster sync 3", "cluster raft 3", "cluster paxos 3"]),
        COPY,
        LATER_WRITES,
        // A peer can have an ordinary torn write at the same time.
        OneOf(&["revert A; tear A", "revert A; tear A; tear B", "wipe A"]),
        OTHER_CRASHES,
        STARTS,
        RECOVERY,
    ],
    finds: &["IgnoreDroppedTail"],
};

/// The replica stops waiting. A loss certificate must list each lost write, or count it if it was compacted.
pub const WITHOUT_WAITING: Search = Search {
    name: "a replica on an old disk does not wait",
    parts: &[
        OneOf(&["cluster sync 3 min=1", "cluster sync 3 min=1 retain=40", "cluster raft 3", "cluster paxos 3"]),
        COPY,
        LATER_WRITES,
        OneOf(&["revert A lossy"]),
        OTHER_CRASHES,
        STARTS,
        RECOVERY,
    ],
    finds: &["ForgetDivergence"],
};

/// The member `C` keeps its disk, and starts within the wait of the others. No acknowledged entry may be lost.
pub const TWO_OLD_DISKS: Search = Search {
    name: "two disks are old",
    parts: &[
        OneOf(&["cluster sync 3", "cluster sync 3 retain=40"]),
        OneOf(&["run 600", "run 600; write a; run 200"]),
        OneOf(&["copy A; copy B"]),
        OneOf(&["", "crash n1; run 3000; boot n1; run 2000"]),
        OneOf(&["write b; steps 2", "write b; run 25; write c; run 200"]),
        OneOf(&["revert A; revert B", "revert A; revert B; crash C"]),
        OneOf(&["boot A", "boot B", "boot C"]),
        OneOf(&["", "run 750"]),
        OneOf(&["boot A B", "boot A C", "boot B C"]),
        OneOf(&["recover", "run 750; recover"]),
    ],
    finds: &["TrustOldCopy"],
};
