//! The last transaction that a state reports for keys and ranges. It may be too late, but never too early.

use super::*;
use fulcrum_replication::contract::{HardState, LogChange, TransferId};
use fulcrum_storage::SnapshotSource;
use fulcrum_types::LastTransaction::{self, NoneInGroupAfter, NoneInKeysAfter};

fn in_version_2() -> Bench {
    Bench::new(Limits { initial_version: ClusterVersion::SECOND, ..Limits::default() })
}

fn after(index: u64) -> Option<LastTransaction> {
    Some(NoneInKeysAfter(Index(index)))
}

fn none_after(index: u64) -> Option<LastTransaction> {
    Some(NoneInGroupAfter(Index(index)))
}

impl Bench {
    fn last_in(&self, keys: &[&'static str]) -> Option<LastTransaction> {
        self.machine.last_transaction_in_keys(&Vec::from_iter(keys.iter().copied().map(Bytes::from)))
    }

    fn last_between(&self, start: &'static str, end: &'static str) -> Option<LastTransaction> {
        self.machine.last_transaction_in_range(&KeyRange::new(start, end))
    }

    fn upgrade(&mut self) {
        self.command(self.machine.time().0.max(T), Command::Upgrade(ClusterVersion::SECOND));
    }

    /// Returns another replica that has installed a snapshot of this one.
    fn installed_elsewhere(&self) -> Bench {
        let chunk =
            SnapshotSource::new(&self.store, GROUP, self.machine.place.generation).next_part().unwrap().unwrap();
        let mut other = Bench::new(self.machine.limits.clone());
        let mut group = GroupStore::open(&other.store, GROUP).unwrap().storage;
        let transfer = TransferId(1);
        group.stage_snapshot(&mut other.store, transfer, &chunk).unwrap();
        let meta = chunk.last.unwrap();
        let install = LogChange::InstallSnapshot { transfer, meta, hard_state: HardState::default(), kept: Vec::new() };
        group.change(&mut other.store, &install).unwrap();
        other.machine.place.generation = group.generation();
        other.restart();
        other
    }
}

#[test]
fn a_key_is_listed_under_the_entry_that_has_made_its_write_visible() {
    let mut bench = in_version_2();
    bench.transact(T, id(1), part().put("alone", "1"));
    bench.prepare_home(id(2), part().put("home", "1"));
    bench.prepare(id(3), part().put("participant", "1"));
    assert_eq!(bench.last_in(&["participant"]), after(0));
    bench.commit(id(3));

    assert_eq!(bench.version("participant"), 3);
    assert_eq!(["alone", "home", "participant", "other"].map(|key| bench.last_in(&[key])), [1, 2, 4, 0].map(after));
    assert_eq!(bench.last_in(&["alone", "participant", "home"]), after(4));
}

#[test]
fn only_a_committed_write_counts_as_a_transaction() {
    let mut bench = in_version_2();
    bench.write(T, None, put("a", "1"));
    bench.transact(T, id(1), part().read("a", 1));
    bench.transact(T, id(2), part().read("a", 0).put("a", "2"));
    bench.prepare(id(3), part().put("a", "3"));
    bench.abort(id(3));
    bench.restart();
    assert_eq!([bench.last_in(&["a"]), bench.last_between("", "")], [none_after(0); 2]);
}

#[test]
fn a_range_reports_its_deletes_and_inserts() {
    let mut bench = in_version_2();
    bench.apply(T, writes(None, vec![put("b", "1"), put("f", "1")])).unwrap();
    bench.transact(T, id(1), part().delete("b"));
    bench.transact(T, id(2), part().put("d", "1"));
    bench.prepare(id(3), part().delete("f"));
    bench.commit(id(3));

    let ranges = [("", "b"), ("b", "d"), ("c", "f"), ("e", ""), ("g", ""), ("f", "b")];
    assert_eq!(ranges.map(|(start, end)| bench.last_between(start, end)), [0, 2, 3, 5, 0, 0].map(after));
}

#[test]
fn a_plain_write_neither_hides_a_transaction_nor_counts_as_one() {
    let mut bench = in_version_2();
    bench.transact(T, id(1), part().put("a", "1").put("b", "1"));
    bench.write(T, None, put("a", "2"));
    bench.write(T, None, delete("b"));
    assert_eq!([bench.last_in(&["a"]), bench.last_between("b", "c")], [after(1); 2]);
}

#[test]
fn old_keys_are_forgotten_and_their_range_counts_as_written() {
    let mut bench = in_version_2();
    bench.transact(T, id(1), part().put("b", "1"));
    bench.transact(T, id(2), part().put("d", "1"));
    let last = |bench: &Bench| ["a", "b", "c", "d", "e", "f"].map(|key| bench.last_in(&[key]));
    bench.transact(T + 5_000, id(3), part().put("f", "1"));
    assert_eq!(last(&bench), [0, 1, 0, 2, 0, 3].map(after));

    bench.apply(T + 10_000, Payload::Noop).unwrap();
    assert_eq!(last(&bench), [0, 2, 2, 2, 0, 3].map(after));
    assert_eq!([bench.last_between("", "b"), bench.last_between("", "c")], [0, 2].map(after));
    bench.apply(T + 15_000, Payload::Noop).unwrap();
    assert_eq!(last(&bench), [0, 3, 3, 3, 3, 3].map(after));
}

#[test]
fn many_keys_displace_the_older_ones() {
    let mut bench = in_version_2();
    bench.transact(T, id(1), part().put("b", "1"));
    // Each of these transactions fills more than half of a generation.
    for number in 2..=5 {
        let write = |key| KeyWrite::new(format!("d{number}{key:01000}"), Mutation::Delete);
        bench.transact(T, id(number), Wanted(Part { writes: (0..70).map(write).collect(), ..Part::default() }));
    }
    assert_eq!([bench.last_in(&["a"]), bench.last_in(&["b"]), bench.last_in(&["c"])], [0, 3, 3].map(after));
    assert_eq!([bench.last_between("d4", "d5"), bench.last_between("d5", "")], [4, 5].map(after));
}

#[test]
fn a_state_without_its_list_counts_every_key_as_just_written() {
    let mut bench = in_version_2();
    bench.transact(T, id(1), part().put("a", "1"));
    bench.write(T, None, put("b", "1"));
    let installed = bench.installed_elsewhere();
    bench.restart();

    for mut replica in [bench, installed] {
        replica.transact(T, id(2), part().put("c", "1"));
        assert_eq!(["a", "b", "c"].map(|key| replica.last_in(&[key])), [2, 2, 3].map(after));
        assert_eq!(replica.last_between("", "c"), after(2));
    }
}

#[test]
fn a_child_knows_whether_its_parent_has_had_a_transaction() {
    let mut parent = in_version_2();
    parent.write(T, None, put("given", "1"));
    assert_eq!(parent.fork().last_in(&["given"]), none_after(0));

    let mut parent = in_version_2();
    parent.transact(T, id(1), part().put("given", "1"));
    assert_eq!(parent.fork().last_in(&["given"]), after(2));
}

#[test]
fn an_upgraded_group_vouches_only_for_the_entries_after_its_upgrade() {
    let mut plain = Bench::new(Limits::default());
    plain.write(T, None, put("a", "1"));
    let mut forgotten = Bench::new(Limits::default());
    forgotten.transact(T, id(1), part().put("a", "1"));
    forgotten.apply(T + 7_200_000, Payload::Noop).unwrap();
    assert_eq!([plain.last_in(&["a"]), forgotten.last_between("", "")], [None; 2]);
    assert_eq!(forgotten.count(StateKind::HadTransaction), 0, "version 1 must not store the record");

    for (mut bench, index) in [(plain, 2), (forgotten, 3)] {
        bench.upgrade();
        bench.upgrade();
        assert_eq!(bench.last_in(&["a"]), none_after(index));
        bench.restart();
        assert_eq!(bench.last_in(&["a"]), none_after(index + 1));
    }
}

#[test]
fn records_and_locks_at_the_upgrade_count_as_transactions() {
    let mut finished = Bench::new(Limits::default());
    finished.transact(T, id(1), part().put("a", "1"));
    finished.upgrade();
    finished.restart();
    assert_eq!(finished.last_in(&["a"]), after(2));

    let mut prepared = Bench::new(Limits::default());
    prepared.prepare(id(1), part().put("a", "1"));
    prepared.upgrade();
    assert_eq!(prepared.last_in(&["a"]), after(2));
    prepared.commit(id(1));
    assert_eq!([prepared.last_in(&["a"]), prepared.last_in(&["b"])], [3, 2].map(after));
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_recent_transactions_are_found() {
    let tests: [(&str, fn()); 7] = [
        ("ListedAtPrepare", a_key_is_listed_under_the_entry_that_has_made_its_write_visible),
        ("DeleteIsNotListed", a_range_reports_its_deletes_and_inserts),
        ("PlainWriteHidesTransaction", a_plain_write_neither_hides_a_transaction_nor_counts_as_one),
        ("ForgottenMeansNone", old_keys_are_forgotten_and_their_range_counts_as_written),
        ("EmptyListMeansNone", a_state_without_its_list_counts_every_key_as_just_written),
        ("UpgradeMeansNone", an_upgraded_group_vouches_only_for_the_entries_after_its_upgrade),
        ("ChildHasHadNone", a_child_knows_whether_its_parent_has_had_a_transaction),
    ];
    for (bug, test) in tests {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(std::panic::catch_unwind(test).is_err(), "{bug}");
    }
}
