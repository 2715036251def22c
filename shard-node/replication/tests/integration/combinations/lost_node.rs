//! A group of three with default options loses node `A` for good. All disks are intact, and the two other nodes reach
//! the metadata store. They must serve without an operator.

use super::Part::{OneOf, Steps};
use super::{Part, Search};

const MODES: Part = OneOf(&["cluster sync 3", "cluster raft 3", "cluster paxos 3"]);
/// The last messages of the node are lost, or they arrive and its connections close.
const LOSS: Part = OneOf(&["crash A; isolate A", "kill A"]);
const OTHERS_SERVE: Part = OneOf(&["boot B C; serve"]);

/// The nodes of a new group start at different times, or those of a group that has lost power during a write.
pub const DURING_A_START: Search = Search {
    name: "a node is lost during a start",
    parts: &[
        MODES,
        OneOf(&["", "run 3000; write x; steps 1", "run 3000; write x; steps 2", "run 3000; write x; settle"]),
        OneOf(&["crash A; crash B; crash C; settle"]),
        // A restarted replica waits at most 5.2 s for answers.
        OneOf(&[
            "boot A B C",
            "boot A B",
            // The node answers its peers, but cannot win an epoch.
            "blind A; boot A B C; run 500",
            "boot A C",
            "boot A; run 8000",
            "boot A; run 8000; boot B",
            "boot B; run 8000; boot A",
            "boot A B; run 8000; boot C",
            "boot B C; run 8000; boot A",
        ]),
        Steps(20),
        LOSS,
        OTHERS_SERVE,
    ],
    finds: &["FoundAlone", "OmitPlaceholders", "CountUnconfirmed", "AwaitLongerLog"],
};

/// The node has lost its links, or has survived both peers.
pub const AFTER_A_FAULT: Search = Search {
    name: "a node is lost after a fault",
    parts: &[
        MODES,
        OneOf(&["run 3000; write x"]),
        Steps(4),
        OneOf(&[
            "isolate A",
            "partition A B; partition B A",
            "partition A C; partition C A",
            "settle; crash B; crash C",
            "settle; kill B; kill C",
        ]),
        Steps(10),
        LOSS,
        OTHERS_SERVE,
    ],
    finds: &["ShrinkBelowMinimum", "CountFailedTogether"],
};
