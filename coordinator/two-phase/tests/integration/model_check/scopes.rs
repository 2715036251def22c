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

// The situations that a scope must reach. The world names them, and most others are causes of aborts or error codes.
const RECOVERY: &[&str] = &["commit after doubt", "abort after doubt", "commit resent", "UNKNOWN", "OUTCOME_EXPIRED"];
const ONE_WINS: &[&str] = &["one commit", "conflict", "read_invalidated", "commit after doubt", "abort after doubt"];
const BOTH_WIN: &[&str] = &["two commits", "conflict"];
const CUTS: &[&str] = &["cut", "cut with a committed intent", "lapsed cut", "failed cut", "commit after doubt"];

pub const fn scope(
    name: &'static str,
    requests: &'static [&'static str],
    budget: u8,
    reaches: &'static [&'static str],
) -> Scope {
    Scope { name, groups: 2, requests, budget, faults: ALL_FAULTS, reaches }
}

/// A read without its second round, which promises no consistent snapshot.
pub const PLAIN_READ: Scope = scope("plain read", &[WRITE, "read b r2 t2 g1.x g2.y"], 0, &[]);

pub const SMALL: &[Scope] = &[
    scope("one transaction", &[WRITE], 2, RECOVERY),
    Scope { groups: 3, ..scope("three groups", THREE_GROUPS, 1, RECOVERY) },
    scope("lost update", LOST_UPDATE, 1, ONE_WINS),
    scope("write skew", WRITE_SKEW, 1, ONE_WINS),
    scope("overwrite", OVERWRITE, 1, BOTH_WIN),
    scope("one coordinator", ONE_COORDINATOR, 0, &["two commits"]),
    scope("stale condition", STALE_CONDITION, 0, &["read_invalidated"]),
    scope("failed condition", FAILED_CONDITION, 0, &["condition_failed"]),
    Scope { faults: &[Rejection], ..scope("read", READ, 1, &["read of an intent"]) },
    Scope { faults: &[Expiry], ..scope("late retry", RETRY, 2, &["OUTCOME_EXPIRED"]) },
    scope("reused id", REUSED_ID, 0, &["TRANSACTION_ID_REUSED"]),
    scope("one transaction and a cut", ONE_AND_CUT, 1, CUTS),
    scope("overwrite and a cut", OVERWRITE_AND_CUT, 0, &["two commits", "cut with a committed intent"]),
    scope("lost update and a cut", LOST_UPDATE_AND_CUT, 0, &["read_invalidated", "cut with a committed intent"]),
    scope("write skew and a cut", WRITE_SKEW_AND_CUT, 0, &["read_invalidated", "cut"]),
];

pub const FULL: &[Scope] = &[
    scope("one transaction", &[WRITE], 3, RECOVERY),
    Scope { groups: 3, ..scope("three groups", THREE_GROUPS, 2, RECOVERY) },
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
];
