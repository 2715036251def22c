//! The requests and faults of each search.

use super::state::Fault::{self, Crash, Doubt, Duplicate, Expiry, Failover, Lapse, Loss, Rejection, Timeout};
use super::state::Scope;

const ALL_FAULTS: &[Fault] = &[Loss, Duplicate, Rejection, Crash, Failover, Timeout, Doubt, Lapse, Expiry];

// The home group is the group of the first write.
const WRITE: &str = "commit a r1 t1 g1.x=1 g2.y=1";
const CUT: &str = "cut r3 g1.x g2.y";

/// Both transactions read and write both keys. Their home groups differ, so each needs a lock of the other.
const LOST_UPDATE: &[&str] =
    &["commit a r1 t1 g1.x@0 g2.y@0 g1.x=1 g2.y=1", "commit b r2 t2 g1.x@0 g2.y@0 g2.y=2 g1.x=2"];
/// Each transaction writes the key that the other one reads.
const WRITE_SKEW: &[&str] = &["commit a r1 t1 g2.y@0 g1.x=1", "commit b r2 t2 g1.x@0 g2.y=2"];
/// Both transactions can commit, and all groups must agree on their order.
const OVERWRITE: &[&str] = &[WRITE, "commit b r2 t2 g2.y=2 g1.x=2"];
/// One coordinator runs both transactions, and combines their calls.
const ONE_COORDINATOR: &[&str] = &[WRITE, "commit a r2 t2 g1.x=2 g2.y=2"];
/// The condition fails only if the read is stale.
const STALE_CONDITION: &[&str] = &[WRITE, "commit b r2 t2 g1.x@0 g2.y?absent g1.z=2"];
/// The condition can fail while the read is valid.
const FAILED_CONDITION: &[&str] = &[WRITE, "commit b r2 t2 g1.w@0 g2.y?absent g1.z=2"];
const READ: &[&str] = &[WRITE, "read b r2 t2 g1.x g2.y consistent"];
/// The client repeats its commit at another coordinator.
const RETRY: &[&str] = &[WRITE, "commit b r2 t1 g1.x=1 g2.y=1"];
const REUSED_ID: &[&str] = &[WRITE, "commit b r2 t1 g1.x=2 g2.y=2"];
const THREE_GROUPS: &[&str] = &["commit a r1 t1 g1.x=1 g2.y=1 g3.z=1"];
const ONE_AND_CUT: &[&str] = &[WRITE, CUT];
const OVERWRITE_AND_CUT: &[&str] = &[OVERWRITE[0], OVERWRITE[1], CUT];
const LOST_UPDATE_AND_CUT: &[&str] = &[LOST_UPDATE[0], LOST_UPDATE[1], CUT];
const WRITE_SKEW_AND_CUT: &[&str] = &[WRITE_SKEW[0], WRITE_SKEW[1], CUT];

// The same with all votes at once.
const PARALLEL: &str = "commit a r1 t1 g1.x=1 g2.y=1 parallel";
const THREE_PARALLEL: &str = "commit a r1 t1 g1.x=1 g2.y=1 g3.z=1 parallel";
const PARALLEL_LOST_UPDATE: &[&str] =
    &["commit a r1 t1 g1.x@0 g2.y@0 g1.x=1 g2.y=1 parallel", "commit b r2 t2 g1.x@0 g2.y@0 g2.y=2 g1.x=2 parallel"];
const PARALLEL_WRITE_SKEW: &[&str] =
    &["commit a r1 t1 g2.y@0 g1.x=1 parallel", "commit b r2 t2 g1.x@0 g2.y=2 parallel"];
/// The condition is in the home group, and fails only if the read in the other group is stale.
const STALE_AT_HOME: &[&str] = &[WRITE, "commit b r2 t2 g2.y@0 g1.x?absent g1.z=2 parallel"];
const PARALLEL_READ: &[&str] = &[PARALLEL, READ[1]];
const THREE_AND_READ: &[&str] = &[THREE_PARALLEL, "read b r2 t2 g3.z"];
const THREE_AND_SNAPSHOT: &[&str] = &[THREE_PARALLEL, "read b r2 t2 g1.x g3.z consistent"];
const THREE_AND_CUT: &[&str] = &[THREE_PARALLEL, CUT];

// Two coordinators use different schedules.
const MIXED_OVERWRITE: &[&str] = &[PARALLEL, OVERWRITE[1]];
const MIXED_AND_CUT: &[&str] = &[PARALLEL, OVERWRITE[1], CUT];
const MIXED_RETRY: &[&str] = &[PARALLEL, RETRY[1]];
const THREE_MIXED: &[&str] = &[THREE_PARALLEL, "commit b r2 t1 g1.x=1 g2.y=1 g3.z=1"];
const MIXED_REUSED_ID: &[&str] = &[PARALLEL, "commit b r2 t1 g2.y=2 g1.x=2"];

// The key y moves from g2 to g3, and the client repeats its commit with the new map.
const SPLIT_PARTICIPANT: &[&str] =
    &["commit a r1 t1 g1.x=1 g2.w=1 g2.y=1 by_slot parallel", "commit b r2 t1 g1.x=1 g2.w=1 g3.y=1 by_slot parallel"];
const SPLIT_HOME: &[&str] = &["commit a r1 t1 g2.y=1 g1.x=1 by_slot parallel", "commit b r2 t1 g3.y=1 g1.x=1 by_slot"];
/// The parent stays a participant, and is the home group only in the old plan.
const SPLIT_HOME_IN_TWO: &[&str] =
    &["commit a r1 t1 g2.y=1 g2.w=1 g1.x=1 by_slot", "commit b r2 t1 g3.y=1 g2.w=1 g1.x=1 by_slot parallel"];
const SPLIT_ONE_GROUP: &[&str] =
    &["commit a r1 t1 g2.y=1 g2.w=1 by_slot", "commit b r2 t1 g3.y=1 g2.w=1 by_slot parallel"];

// Only the home group gets the list of participants. Another coordinator can send the list to all.
const DIGEST: &str = "commit b r2 t1 g1.x=1 g2.y=1 digest";
const THREE_BY_DIGEST: &str = "commit b r2 t1 g1.x=1 g2.y=1 g3.z=1 digest";
const DIGEST_AND_READ: &[&str] = &[PARALLEL, DIGEST, "read b r3 t2 g2.y"];
const DIGEST_AFTER_SPLIT: &[&str] = &[SPLIT_PARTICIPANT[0], "commit b r2 t1 g1.x=1 g2.w=1 g3.y=1 by_slot digest"];
const DIGESTS_AND_SPLIT: &[&str] = &["commit a r1 t1 g1.x=1 g2.w=1 g2.y=1 by_slot digest", DIGEST_AFTER_SPLIT[1]];
const DIGESTS_AND_SPLIT_HOME: &[&str] =
    &["commit a r1 t1 g2.y=1 g2.w=1 g1.x=1 by_slot digest", "commit b r2 t1 g3.y=1 g2.w=1 g1.x=1 by_slot digest"];

// The situations that a scope must reach. The world names them, and most others are causes of aborts or error codes.
const RECOVERY: &[&str] = &["commit after doubt", "abort after doubt", "commit resent", "UNKNOWN", "OUTCOME_EXPIRED"];
const VOTES: &[&str] = &["commit by closed votes", "abort after doubt", "commit resent"];
const ONE_WINS: &[&str] = &["one commit", "conflict", "read_invalidated", "commit after doubt", "abort after doubt"];
const BOTH_WIN: &[&str] = &["two commits", "conflict"];
const CUTS: &[&str] = &["cut", "cut with a committed intent", "lapsed cut", "failed cut", "commit after doubt"];

pub const fn scope(
    name: &'static str,
    requests: &'static [&'static str],
    budget: u8,
    reaches: &'static [&'static str],
) -> Scope {
    Scope { name, groups: 2, requests, split: None, budget, faults: ALL_FAULTS, reaches }
}

const fn three(scope: Scope) -> Scope {
    Scope { groups: 3, ..scope }
}

const fn split(scope: Scope) -> Scope {
    Scope { split: Some("g2.y"), ..scope }
}

/// A read without its second round, which promises no consistent snapshot.
pub const PLAIN_READ: Scope = scope("plain read", &[WRITE, "read b r2 t2 g1.x g2.y"], 0, &[]);

pub const SMALL: &[Scope] = &[
    scope("one transaction", &[WRITE], 2, RECOVERY),
    three(scope("three groups", THREE_GROUPS, 1, RECOVERY)),
    scope("lost update", LOST_UPDATE, 1, ONE_WINS),
    scope("write skew", WRITE_SKEW, 1, ONE_WINS),
    scope("overwrite", OVERWRITE, 0, BOTH_WIN),
    scope("one coordinator", ONE_COORDINATOR, 0, &["two commits"]),
    scope("stale condition", STALE_CONDITION, 0, &["read_invalidated"]),
    scope("failed condition", FAILED_CONDITION, 0, &["condition_failed"]),
    Scope { faults: &[Rejection], ..scope("read", READ, 1, &["read of an intent"]) },
    Scope { faults: &[Expiry], ..scope("late retry", RETRY, 2, &["OUTCOME_EXPIRED"]) },
    scope("reused id", REUSED_ID, 0, &["TRANSACTION_ID_REUSED"]),
    scope("one transaction and a cut", ONE_AND_CUT, 1, CUTS),
    scope("overwrite and a cut", OVERWRITE_AND_CUT, 0, &["two commits", "cut with a committed intent"]),
    scope("lost update and a cut", LOST_UPDATE_AND_CUT, 0, &["read_invalidated", "cut with a committed intent"]),
    scope("parallel", &[PARALLEL], 1, VOTES),
    Scope { faults: &[Doubt, Expiry], ..scope("parallel with an expiry", &[PARALLEL], 2, VOTES) },
    scope("parallel lost update", PARALLEL_LOST_UPDATE, 0, &["one commit", "conflict", "read_invalidated"]),
    scope("mixed retry", MIXED_RETRY, 0, &["one commit"]),
    three(scope("three in parallel and a read", THREE_AND_READ, 0, &["read of an intent"])),
    three(scope("three in parallel and a cut", THREE_AND_CUT, 0, &["cut with a committed intent"])),
    split(scope("split participant", SPLIT_PARTICIPANT, 0, &["one commit", "not_prepared"])),
    split(scope("split home", SPLIT_HOME, 0, &["one commit", "not_prepared"])),
    scope("digest and list", &[PARALLEL, DIGEST], 0, &["one commit"]),
];

/// The first scopes are cheap, so the search for planted bugs ends early.
pub const FULL: &[Scope] = &[
    Scope { faults: &[Timeout, Doubt], ..scope("parallel with a timeout", &[PARALLEL], 2, &["abort after doubt"]) },
    scope("stale condition at home", STALE_AT_HOME, 1, &["read_invalidated"]),
    split(Scope { faults: &[Doubt], ..scope("split participant in doubt", SPLIT_PARTICIPANT, 1, &["one commit"]) }),
    three(Scope { faults: &[Doubt, Expiry], ..scope("three with an expiry", &[THREE_PARALLEL], 3, &["one commit"]) }),
    scope("one transaction", &[WRITE], 3, RECOVERY),
    three(scope("three groups", THREE_GROUPS, 2, RECOVERY)),
    scope("lost update", LOST_UPDATE, 3, ONE_WINS),
    scope("write skew", WRITE_SKEW, 2, ONE_WINS),
    scope("overwrite", OVERWRITE, 2, BOTH_WIN),
    scope("one coordinator", ONE_COORDINATOR, 2, BOTH_WIN),
    scope("stale condition", STALE_CONDITION, 2, &["read_invalidated"]),
    scope("failed condition", FAILED_CONDITION, 2, &["condition_failed"]),
    scope("read", READ, 1, &["read of an intent", "commit after doubt"]),
    scope("retry", RETRY, 2, RECOVERY),
    scope("reused id", REUSED_ID, 2, &["TRANSACTION_ID_REUSED"]),
    scope("one transaction and a cut", ONE_AND_CUT, 2, CUTS),
    scope("overwrite and a cut", OVERWRITE_AND_CUT, 1, CUTS),
    scope("lost update and a cut", LOST_UPDATE_AND_CUT, 1, CUTS),
    scope("write skew and a cut", WRITE_SKEW_AND_CUT, 1, &["read_invalidated", "cut", "lapsed cut"]),
    Scope {
        faults: &[Crash, Duplicate],
        ..scope(
            "crashes and duplicates",
            LOST_UPDATE_AND_CUT,
            2,
            &["commit after doubt", "cut with a committed intent"],
        )
    },
    scope("parallel", &[PARALLEL], 3, VOTES),
    three(scope("three in parallel", &[THREE_PARALLEL], 2, VOTES)),
    scope("parallel lost update", PARALLEL_LOST_UPDATE, 1, ONE_WINS),
    scope("parallel write skew", PARALLEL_WRITE_SKEW, 1, ONE_WINS),
    Scope { faults: &[Doubt, Rejection], ..scope("parallel read", PARALLEL_READ, 1, &["read of an intent"]) },
    three(scope("three in parallel and a read", THREE_AND_READ, 1, &["read of an intent"])),
    three(scope("three in parallel and a snapshot", THREE_AND_SNAPSHOT, 0, &["read of an intent"])),
    scope("mixed overwrite", MIXED_OVERWRITE, 1, BOTH_WIN),
    scope("mixed retry", MIXED_RETRY, 1, VOTES),
    scope("mixed reused id", MIXED_REUSED_ID, 1, &["TRANSACTION_ID_REUSED"]),
    split(scope("split home", SPLIT_HOME, 1, &["one commit"])),
    split(scope("split of one group", SPLIT_ONE_GROUP, 1, &["one commit"])),
    split(Scope { faults: &[Doubt], ..scope("split home in two", SPLIT_HOME_IN_TWO, 1, &["one commit"]) }),
    scope("mixed overwrite and a cut", MIXED_AND_CUT, 0, &["two commits", "cut with a committed intent"]),
    scope("parallel and a cut", &[PARALLEL, CUT], 1, CUTS),
    three(Scope { faults: &[Doubt], ..scope("three in a mixed retry", THREE_MIXED, 1, &["abort after doubt"]) }),
    three(scope("digest", &[THREE_BY_DIGEST], 2, RECOVERY)),
    scope("digest and list", &[PARALLEL, DIGEST], 1, VOTES),
    scope("digest and a read", DIGEST_AND_READ, 0, &["read of an intent"]),
    scope("digest and a cut", &[PARALLEL, DIGEST, CUT], 0, &["cut with a committed intent"]),
    split(Scope { faults: &[Doubt], ..scope("digest after a split", DIGEST_AFTER_SPLIT, 1, &["one commit"]) }),
    split(scope("digests and a split", DIGESTS_AND_SPLIT, 1, &["one commit"])),
    split(Scope { faults: &[Doubt], ..scope("digests and a split home", DIGESTS_AND_SPLIT_HOME, 1, &["one commit"]) }),
];
