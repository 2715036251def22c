//! The scopes with whole batches and scans. Each result must fit into the serial order, like a consistent read.

use super::exhaust;
use super::scopes::scope;
use super::state::Fault::{Doubt, Expiry, Failover};
use super::state::Scope;

const WRITE: &str = "commit a r1 t1 g1.x=1 g2.y=1";
const PARALLEL: &str = "commit a r1 t1 g1.x=1 g2.y=1 parallel";
const BATCH: &str = "whole r3 g1.x g2.y";
/// Each result could have only one of two independent transactions, and each result another one.
const TWO_READS: &[&str] = &["commit a r1 t1 g1.x=1", "commit a r2 t2 g2.y=1", BATCH, "whole r4 g1.x g2.y"];
/// The read asks neither the home group nor any other.
const ONE_GROUP: &[&str] = &[PARALLEL, "commit b r2 t2 g2.w=2", "whole r3 g2.w g2.y"];
const INSERTS: &[&str] = &["commit a r1 t1 g1.p1=1 g2.p2=1 parallel", "whole r3 g1.p* g2.p*"];
const PAGES: &[&str] = &["commit a r1 t1 g1.p1=1 g1.p2=1", "commit a r2 t2 g1.p1=2 g1.p2=2", "whole r3 g1.p* paged"];
const SPLIT: &[&str] =
    &["commit a r1 t1 g2.y=1 g1.x=1 by_slot", "commit b r2 t2 g3.y=2 g1.x=2 by_slot", "whole r3 g1.x g3.y"];

const BOTH: &[&str] = &["whole and empty", "whole with rows", "NOT_WHOLE"];

const SMALL: &[Scope] = &[
    Scope { faults: &[Failover], ..scope("batch", &[WRITE, BATCH], 1, BOTH) },
    scope("scan of inserts", INSERTS, 0, BOTH),
    Scope { groups: 1, ..scope("pages", PAGES, 0, BOTH) },
];

const FULL: &[Scope] = &[
    scope("two batches", TWO_READS, 0, BOTH),
    scope("batch of one group", ONE_GROUP, 0, BOTH),
    scope("batch", &[WRITE, BATCH], 2, BOTH),
    scope("parallel batch", &[PARALLEL, BATCH], 1, BOTH),
    Scope { faults: &[Doubt, Expiry, Failover], ..scope("scan of inserts", INSERTS, 2, BOTH) },
    scope("batch and overwrite", &[WRITE, "commit b r2 t2 g2.y=2 g1.x=2 parallel", BATCH], 0, BOTH),
    Scope { split: Some("g2.y"), ..scope("batch after a split", SPLIT, 0, BOTH) },
];

#[test]
fn batches_and_scans_are_whole_in_small_scopes() {
    exhaust(SMALL);
}

#[test]
#[ignore = "long search"]
fn long_search_batches_and_scans_are_whole() {
    exhaust(FULL);
}

#[cfg(planted)]
#[test]
fn planted_torn_reads_have_no_serial_order() {
    for bug in ["PositionLearnedDuringRead", "ListedAtPrepare", "PagesOfOneGroupAreOneState", "EmptyListMeansNone"] {
        let _active = fulcrum_types::planted::activate(bug);
        let violation =
            SMALL.iter().chain(FULL).find_map(|scope| super::explore(super::State::first(scope)).err()).expect(bug);
        assert!(violation.broken.contains("no serial order"), "{bug}: {}", violation.broken);
    }
}
