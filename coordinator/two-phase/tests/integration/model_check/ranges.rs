//! The scopes with ranges over several groups. Each range is the prefix `p`.

use super::exhaust;
use super::scopes::scope;
use super::state::Scope;

/// Each transaction finds the range empty in both groups, and inserts a key into it.
const PHANTOM: &[&str] = &["commit a r1 t1 g1.p*@0 g2.p*@0 g1.p1=1", "commit b r2 t2 g1.p*@0 g2.p*@0 g2.p2=2"];
const PARALLEL_PHANTOM: &[&str] =
    &["commit a r1 t1 g1.p*@0 g2.p*@0 g1.p1=1 parallel", "commit b r2 t2 g1.p*@0 g2.p*@0 g2.p2=2 parallel"];
/// The home group lies outside the range, and the other transaction reads what the first one writes.
const OUTSIDE: &[&str] = &["commit a r1 t1 g1.p*@0 g2.p*@0 g3.x=1", "commit b r2 t2 g3.x@0 g2.p2=2"];
const INSERT: &str = "commit a r1 t1 g1.p1=1 g2.p2=1";
const READ: &[&str] = &[INSERT, "read b r2 t2 g1.p* g2.p* consistent"];
const READ_ONLY: &[&str] = &[INSERT, "commit b r2 t2 g1.p*@0 g2.p*@0"];
/// `p2` can appear between the last row of its group and the last row of the limit.
const LIMIT: &[&str] =
    &["commit a r1 t1 g2.p0=0", "commit a r2 t2 g1.p3=1 g2.p2=1", "read b r3 t3 g1.p* g2.p* limit=2 consistent"];
/// The first two rows lie in one group, and need a page each.
const PAGES: &[&str] =
    &["commit a r1 t1 g1.p3=1 g1.p2=1 g2.p1=1", "read b r2 t2 g1.p* g2.p* limit=2 reverse paged consistent"];
/// A transaction can commit between two pages of the only group.
const PAGES_OF_ONE_GROUP: &[&str] =
    &["commit a r1 t1 g1.p1=1 g1.p2=1", "commit a r2 t2 g1.p1=2 g1.p2=2", "read b r3 t3 g1.p* paged consistent"];

const ONE_WINS: &[&str] = &["one commit", "conflict", "read_invalidated"];

const SMALL: &[Scope] = &[
    scope("phantom", PHANTOM, 0, ONE_WINS),
    Scope { groups: 3, ..scope("home outside the range", OUTSIDE, 0, ONE_WINS) },
    scope("read of a range", READ, 0, &["success"]),
    scope("read-only commit of a range", READ_ONLY, 0, &["read_invalidated"]),
    scope("pages", PAGES, 0, &["success"]),
    Scope { groups: 1, ..scope("pages of one group", PAGES_OF_ONE_GROUP, 0, &["two commits"]) },
];

const FULL: &[Scope] = &[
    scope("limit", LIMIT, 0, &["success"]),
    scope("phantom", PHANTOM, 2, ONE_WINS),
    scope("parallel phantom", PARALLEL_PHANTOM, 1, ONE_WINS),
    Scope { groups: 3, ..scope("home outside the range", OUTSIDE, 1, ONE_WINS) },
    scope("read of a range", READ, 1, &["commit after doubt"]),
    scope("read-only commit of a range", READ_ONLY, 1, &["read_invalidated", "commit after doubt"]),
    scope("pages", PAGES, 1, &["commit after doubt"]),
];

#[test]
fn ranges_have_no_phantoms_in_small_scopes() {
    exhaust(SMALL);
}

#[test]
#[ignore = "long search"]
fn long_search_ranges_have_no_phantoms() {
    exhaust(FULL);
}

#[cfg(planted)]
#[test]
fn planted_phantoms_have_no_serial_order() {
    for bug in ["EmptyPageUnchecked", "CheckEndsAtOwnLastRow", "PagesInOneRound"] {
        let _active = fulcrum_types::planted::activate(bug);
        let violation =
            SMALL.iter().chain(FULL).find_map(|scope| super::explore(super::State::first(scope)).err()).expect(bug);
        assert!(violation.broken.contains("no serial order"), "{bug}: {}", violation.broken);
    }
}
