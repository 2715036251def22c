//! Slot moves between two state machines.

use super::leases::{HOUR, acquire};
use super::*;
use fulcrum_cluster::slot_of;
use fulcrum_types::{
    AbortCause, Decide, Decision, Fingerprint, KeyRange, KeyWrite, MoveId, MoveOperation, MovePage, MoveRequest,
    MoveStep, Part, PrepareRequest, Priority, Pull, RangeQuery, Resolution, ScanQuery, Seal, SlotSet, Transact,
    Verdict, Vote,
};

const MOVE: MoveId = MoveId(1);
const NOW: u64 = 1_000;
const MOVING: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::SlotMoving);

fn slot(key: &str) -> Slot {
    slot_of(key.as_bytes(), Partitioning::HashTag)
}

/// The slots that move. Keys "a" and "b" are in them, and "x" and "y" stay.
fn moving() -> SlotSet {
    SlotSet::from_iter([slot("a"), slot("b")])
}

impl Bench {
    fn run(&mut self, time: u64, command: Command) -> ApplyOutcome {
        self.apply(time, Payload::Command(command.encode())).unwrap()
    }

    fn step(&mut self, step: MoveStep) -> MoveState {
        let request = MoveRequest::Step(step);
        let time = NOW.max(self.machine.time().0);
        match self.run(time, Command::Move(Box::new(MoveOperation { id: MOVE, request }))) {
            ApplyOutcome::Move(state) => *state,
            other => panic!("{other:?}"),
        }
    }

    fn end_and_purge(&mut self, owned: SlotSet) {
        let mut state = self.step(MoveStep::End { owned });
        while state == MoveState::Purging {
            state = self.step(MoveStep::Purge { budget: 1 });
        }
    }
}

/// A move in progress. Every page has one record, and both groups restart before every page.
struct Move {
    source: Bench,
    destination: Bench,
    keys_after: Version,
    markers_after: Index,
}

impl Move {
    fn begin(mut source: Bench) -> Self {
        let mut destination = Bench::new(Limits::default());
        let (moving, begun) = (moving(), LogPosition::default().into());
        source.step(MoveStep::Begin { owned: SlotSet::ALL - SlotSet::from_iter([slot("y")]), moving });
        destination.step(MoveStep::Open { owned: SlotSet::from_iter([slot("y")]), moving, begun });
        let mut this = Self { source, destination, keys_after: Version(0), markers_after: Index::ZERO };
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let page = this.pull(&Pull::Copy { start: start.clone() });
            next = page.next.clone();
            assert!(this.import(page, Some(start)));
        }
        this
    }

    fn pull(&mut self, pull: &Pull) -> MovePage {
        self.source.restart();
        match self.source.machine.pull(&self.source.store, MOVE, pull, 1, ReplicatedTime(NOW)).unwrap() {
            MoveState::Page(page) => page,
            other => panic!("{other:?}"),
        }
    }

    fn import(&mut self, page: MovePage, copy_start: Option<Bytes>) -> bool {
        self.destination.restart();
        check_records(&page).unwrap();
        let state = self.destination.step(MoveStep::Import { page, copy_start, after: Index::ZERO });
        matches!(state, MoveState::Destination { stored: true, .. })
    }

    /// Copies all changes. Returns the pages.
    fn catch_up(&mut self) -> Vec<MovePage> {
        let (mut pages, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(resume) = next {
            let page = self.pull(&Pull::Changes {
                slots: moving(),
                keys_after: self.keys_after,
                keys_through: Version(u64::MAX),
                markers_after: self.markers_after,
                resume,
            });
            next = page.next.clone();
            assert!(self.import(page.clone(), None));
            pages.push(page);
        }
        (self.keys_after, self.markers_after) = (pages[0].settled, pages[0].read_at.index);
        pages
    }

    fn seal(&mut self, round: u64) -> Option<Seal> {
        match self.source.step(MoveStep::Seal { round, slots: moving() }) {
            MoveState::Source { seal, .. } => seal,
            other => panic!("{other:?}"),
        }
    }

    /// Seals the slots and moves them. Returns the last pages.
    fn switch(&mut self) -> Vec<MovePage> {
        let seal = self.seal(9).expect("the slots have no locks");
        let pages = self.catch_up();
        self.destination.step(MoveStep::Adopt { from: GROUP, seal });
        self.source.step(MoveStep::Release { slots: moving(), to: GROUP, adoption: Default::default() });
        pages
    }
}

fn part(key: &'static str) -> Part {
    let writes = vec![KeyWrite::new(key, Mutation::put("of a transaction"))];
    Part { writes, ..Part::default() }
}

fn transaction(number: u64) -> TransactionId {
    TransactionId::new(NOW, 1, number)
}

fn prepare(number: u64, key: &'static str, home: u64) -> Command {
    let (id, home) = (transaction(number), Participant::new(1, home));
    let participants = vec![Participant::new(1, GROUP), home];
    let request = PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: Fingerprint(1),
        home,
        participants,
        seen: None,
        votes: Vec::new(),
        part: part(key),
        is_limited: false,
    };
    Command::Prepare { request: Box::new(request), give_way: None }
}

fn commit(number: u64) -> Command {
    Command::Resolve(vec![Resolution { id: transaction(number), verdict: Verdict::Commit(Fingerprint(1)) }])
}

fn transact(number: u64) -> Command {
    let request = Transact {
        id: transaction(number),
        priority: Priority(transaction(number)),
        fingerprint: Fingerprint(1),
        seen: None,
        part: part("a"),
    };
    Command::Transact { at: Participant::new(1, GROUP), request: Box::new(request) }
}

fn abort(number: u64) -> Command {
    Command::Decide(Decide {
        id: transaction(number),
        fingerprint: None,
        cause: AbortCause::Client,
        home_slot: Some(slot("a")),
    })
}

#[test]
fn values_and_tombstones_move_with_their_versions_and_the_source_deletes_them() {
    let mut source = Bench::new(Limits::default());
    for key in ["a", "b", "x", "{a}1"] {
        source.write(NOW, None, put(key, "old"));
    }
    let mut run = Move::begin(source);
    assert_eq!(run.destination.write(NOW, None, put("a", "early")), MOVING);
    for _ in 0..50 {
        run.source.write(NOW, None, put("a", "new"));
    }
    run.source.write(NOW, None, delete("b"));
    run.source.write(NOW, None, put("x", "stays"));
    assert_eq!(run.source.count(StateKind::Touched), 2, "one entry per moving key");
    let observe =
        |bench: &mut Bench| ["a", "b", "{a}1"].map(|key| bench.machine.observe(&bench.store, &key.into()).unwrap());
    let before = observe(&mut run.source);
    let last_pages = run.switch();
    assert_eq!(observe(&mut run.destination), before);
    assert_eq!(run.source.write(NOW, None, put("a", "late")), MOVING);

    run.destination.write(NOW, None, put("a", "newest"));
    for page in last_pages {
        run.import(page, None);
    }
    let (value, version) = run.destination.get("a").unwrap();
    assert_eq!(value, "newest", "a late duplicate of a page must change nothing");
    assert!(version > before[1].version.0, "versions must not go back");

    run.source.end_and_purge(SlotSet::ALL - moving());
    assert_eq!((run.source.count(StateKind::Value), run.source.count(StateKind::Touched)), (1, 0));
}

#[test]
fn large_values_move_in_the_copy_and_in_the_changes() {
    let (mut source, large) = (Bench::new(Limits::default()), super::large_values::large);
    let put_large = |key: &'static str, byte| WriteOp::new(key, Mutation::put(large(byte)));
    for key in ["a", "b", "x", "{a}1"] {
        source.write(NOW, None, put_large(key, 1));
    }
    let mut run = Move::begin(source);
    run.source.write(NOW, None, put_large("a", 2));
    run.source.write(NOW, None, delete("b"));
    run.switch();
    let values = ["a", "b", "{a}1"].map(|key| run.destination.get(key).map(|(value, _)| value));
    assert!(values == [Some(large(2)), None, Some(large(1))]);
    run.source.end_and_purge(SlotSet::ALL - moving());
    assert_eq!(run.source.count(StateKind::LargeValue), 1);
}

#[test]
fn a_renewed_expiry_moves_and_the_next_holder_gets_a_higher_version() {
    let mut source = Bench::new(Limits::default());
    for _ in 0..100 {
        source.apply(NOW, Payload::Noop).unwrap();
    }
    let large = Mutation::Put { value: super::large_values::large(1), ttl: Some(Duration::from_millis(100)) };
    source.apply(NOW, writes(None, vec![put_for("a", "holder", 100), WriteOp::new("b", large)])).unwrap();
    let mut run = Move::begin(source);
    for ttl_ms in 101..=120 {
        run.source.apply(NOW, writes(None, vec![renew("a", 101, ttl_ms), renew("b", 101, ttl_ms)])).unwrap();
        if ttl_ms == 110 {
            run.catch_up();
        }
    }
    assert_eq!(run.source.count(StateKind::Touched), 4, "each key has one change, and one record of its place");
    run.switch();
    assert_eq!(run.source.write(NOW, None, renew("a", 101, 500)), MOVING);
    let destination = &mut run.destination;
    assert_eq!(destination.write(NOW + 119, None, renew("b", 101, 500)), applied(101, true));
    assert_eq!(destination.get("a"), Some(("holder".into(), 101)));
    // After the expiry and the removal of the tombstone, no record has the old version.
    for time in [NOW + 120, NOW + 100_000, NOW + 200_000] {
        destination.apply(time, Payload::Noop).unwrap();
        assert_eq!(destination.get("a"), None);
    }
    assert_eq!(destination.count(StateKind::Value), 0);
    destination.write(NOW + 200_000, None, put_if("a", "next", Condition::Absent));
    assert!(destination.get("a").unwrap().1 > 101);
    run.source.end_and_purge(SlotSet::ALL - moving());
    assert_eq!(run.source.count(StateKind::Touched), 0);
}

#[test]
fn a_page_that_is_older_than_an_imported_one_is_refused() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.source.write(NOW, None, put("a", "1"));
    let old = run.catch_up().remove(0);
    run.source.write(NOW, None, put("a", "2"));
    run.catch_up();
    assert!(!run.import(old, None));
    assert_eq!(run.destination.get("a").unwrap().0, "2");
}

#[test]
fn a_retried_batch_is_judged_slot_by_slot() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.source.write(NOW, request(1, NOW, 1), put("a", "dropped outcome"));
    let key = request(2, NOW, 2);
    let ApplyOutcome::Written(first) = run.source.apply(NOW, writes(key, vec![put("x", "1"), put("a", "1")])).unwrap()
    else {
        panic!("the batch was not applied")
    };
    run.switch();
    let destination = &mut run.destination;
    let outcome = |bench: &Bench, name| bench.machine.outcome(&bench.store, &key.unwrap(), slot(name)).unwrap();
    assert_eq!(outcome(destination, "a"), RecordedOutcome::Known(first[1..].to_vec()));
    assert_eq!(outcome(destination, "y"), RecordedOutcome::NotSeen);
    // The part of the batch that was meant for the destination had not arrived.
    let retry = writes(key, vec![put("y", "1"), put("a", "1")]);
    let ApplyOutcome::Written(second) = destination.apply(NOW, retry.clone()).unwrap() else {
        panic!("the rest of the batch was not applied")
    };
    assert_eq!(second[1], first[1]);
    assert!(destination.get("y").is_some());
    assert_eq!(destination.apply(NOW, retry).unwrap(), ApplyOutcome::Repeated(second));
    assert_eq!(run.source.write(NOW, key, put("x", "1")), ApplyOutcome::Repeated(first[..1].to_vec()));
    let late = destination.write(NOW, request(1, NOW, 1), put("a", "dropped outcome"));
    assert_eq!(late, ApplyOutcome::Rejected(ApplyRejection::OutcomeExpired));
}

#[test]
fn restored_versions_survive_restarts_and_moves_and_stay_near_the_time() {
    let floor = Version::bound_at(NOW);
    let mut source = Bench::new(Limits::default());
    let raise = put_if("a", "", Condition::VersionIs(Version(0))).with_context(WriteOp::restore_context(floor));
    source.write(NOW, None, raise);
    source.restart();
    assert_eq!(source.get("a"), None);
    source.write(NOW, None, put("a", "1"));
    let restored = source.get("a").unwrap().1;
    let mut run = Move::begin(source);
    run.switch();
    run.destination.write(NOW, None, put("a", "2"));
    let moved = run.destination.get("a").unwrap().1;
    // A second restore, 10 ms later, must start above both.
    let versions = [floor.0, restored, moved, Version::bound_at(NOW + 10).0];
    assert!(versions.is_sorted_by(|lower, higher| lower < higher), "{versions:?}");
}

#[test]
fn a_later_pass_reads_only_the_outcomes_and_marks_that_changed() {
    let key = retries::plain;
    let mut source = Bench::new(short_retention(100));
    for client in 1..=200 {
        source.write(NOW, key(client, 1), increment(if client <= 100 { "a" } else { "x" }, 1));
    }
    let mut run = Move::begin(source);
    run.catch_up();
    assert_eq!(run.destination.count(StateKind::Outcome), 100);
    run.source.write(NOW, key(201, 1), increment("a", 1));
    let cost: u32 = run.catch_up().iter().map(|page| page.cost).sum();
    assert!(cost < 500, "one key and one outcome cost {cost}");
    // The source deletes this outcome before any pass has read it.
    run.source.write(NOW, key(202, 1), increment("a", 1));
    while run.source.count(StateKind::Outcome) > 0 {
        run.source.apply(NOW + 100, Payload::Noop).unwrap();
    }
    run.source.write(NOW + 100, key(203, 1), increment("a", 1));
    run.switch();
    for client in (1..=100).chain(201..=203) {
        let retry = run.destination.write(NOW + 100, key(client, 1), increment("a", 1));
        assert_eq!(matches!(retry, ApplyOutcome::Repeated(_)), client == 203, "{retry:?}");
    }
    assert_eq!(run.destination.get("a").unwrap().0, "103");
    assert_eq!(run.destination.clients(), 103, "clients of other slots must stay behind");
}

#[test]
fn an_increment_counts_once_if_its_retry_follows_the_slot() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.source.write(NOW, None, put("b", "text"));
    let batch = writes(request(1, NOW, 1), vec![increment("a", -5), increment("b", 1)]);
    let ApplyOutcome::Written(first) = run.source.apply(NOW, batch.clone()).unwrap() else {
        panic!("the batch was not applied")
    };
    run.switch();
    assert_eq!(run.destination.apply(NOW, batch).unwrap(), ApplyOutcome::Repeated(first));
    run.destination.write(NOW, request(2, NOW, 1), increment("a", 2));
    assert_eq!(run.destination.get("a").unwrap().0, "-3");
}

#[test]
fn an_increment_waits_for_the_lock_of_a_transaction() {
    let mut bench = Bench::new(Limits::default());
    bench.run(NOW, prepare(1, "a", 7));
    let blocked = bench.write(NOW, request(1, NOW, 1), increment("a", 1));
    assert!(matches!(blocked, ApplyOutcome::Blocked { .. }), "{blocked:?}");
    bench.run(NOW, commit(1));
    assert_eq!(
        bench.write(NOW, request(1, NOW, 1), increment("a", 1)),
        ApplyOutcome::Written(vec![WriteOutcome::NotIncremented { overflow: false }]),
        "the increment must see the text that the transaction wrote"
    );
}

#[test]
fn locks_delay_a_seal_and_their_writes_move() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.source.run(NOW, prepare(1, "a", 7));
    assert_eq!(run.source.run(NOW, prepare(1, "a", 8)), MOVING, "a vote covers only one way to split the transaction");
    run.source.write(NOW, None, put("b", "after the prepare"));
    run.catch_up();
    assert_eq!(run.seal(1), None);
    assert_eq!(run.source.run(NOW, prepare(2, "b", 7)), MOVING);
    assert!(matches!(run.source.write(NOW, None, put("b", "plain writes continue")), ApplyOutcome::Written(_)));
    run.source.run(NOW, commit(1));
    run.switch();
    assert_eq!(run.destination.get("a").unwrap().0, "of a transaction");
    let repeated = run.destination.run(NOW, prepare(1, "a", 7));
    assert!(matches!(repeated, ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Resolved { .. }))));
}

#[test]
fn read_locks_do_not_delay_a_seal() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    let Command::Prepare { mut request, give_way } = prepare(1, "a", 7) else { unreachable!() };
    request.home = Participant::new(1, GROUP);
    request.participants = vec![request.home];
    request.part = Part { reads: vec![fulcrum_types::Observed::default().check("a".into())], ..Part::default() };
    run.source.run(NOW, Command::Prepare { request, give_way });
    assert!(run.source.machine.transactions.holds_locks());
    assert!(run.seal(1).is_some());
}

#[test]
fn a_range_lock_delays_a_seal_and_range_checks_outlast_the_move() {
    let mut source = Bench::new(Limits::default());
    source.write(NOW, None, put("{a}1", "1"));
    let mut run = Move::begin(source);
    let [kept, touched] = [b"{a}", b"{b}"].map(|prefix| {
        let query = RangeQuery { range: KeyRange::prefix(prefix), ..RangeQuery::default() };
        run.source.machine.observe_range(&run.source.store, &query, &mut 0).unwrap().check
    });
    let prepare_range = |number| {
        let Command::Prepare { mut request, give_way } = prepare(number, "x", 7) else { unreachable!() };
        request.part = Part { ranges: vec![kept.clone()], ..Part::default() };
        Command::Prepare { request, give_way }
    };
    run.source.run(NOW, prepare_range(1));
    assert_eq!(run.seal(1), None);
    assert_eq!(run.source.run(NOW, prepare_range(2)), MOVING);
    run.source.run(NOW, commit(1));
    run.source.write(NOW, None, put("{b}1", "1"));
    run.source.write(NOW, None, delete("{b}1"));
    run.switch();
    assert_eq!(run.source.run(NOW, prepare_range(3)), MOVING);
    let validates = |bench: &Bench, check| bench.machine.is_range_untouched(&bench.store, check).unwrap();
    assert!(validates(&run.destination, &kept) && !validates(&run.destination, &touched));
    run.destination.write(NOW, None, put("{a}2", "1"));
    run.destination.write(NOW, None, delete("{a}2"));
    assert!(!validates(&run.destination, &kept));
}

#[test]
fn decisions_move_with_the_slots_and_expire() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    let committed = run.source.run(NOW, transact(1));
    run.source.run(NOW, abort(2));
    run.switch();
    assert_eq!(run.source.run(NOW, abort(3)), MOVING, "only the new owner may decide");
    let destination = &mut run.destination;
    assert_eq!(destination.run(NOW, transact(1)), committed);
    let aborted = Vote::Decided(Decision::Aborted(AbortCause::Client));
    assert_eq!(destination.run(NOW, transact(2)), ApplyOutcome::Transaction(TransactionAnswer::Vote(aborted)));
    for (time, left) in [(NOW + 60_000, 1), (NOW + 4_000_000, 0)] {
        destination.apply(time, Payload::Noop).unwrap();
        assert_eq!(destination.count(StateKind::ImportedMarker), left);
    }
}

#[test]
fn a_seal_of_an_abandoned_round_has_no_effect() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    assert!(run.seal(1).is_some());
    assert_eq!(run.source.write(NOW, None, put("a", "1")), MOVING);
    run.source.step(MoveStep::Unseal { round: 2 });
    assert_eq!(run.seal(1), None);
    assert!(run.seal(2).is_some());
    run.source.step(MoveStep::Unseal { round: 2 });
    assert_eq!(run.source.write(NOW, None, put("a", "1")), MOVING, "a late unseal must not end a newer seal");
}

#[test]
fn a_value_that_expires_during_a_seal_is_removed_by_the_new_owner_only() {
    let mut source = Bench::new(Limits::default());
    source.write(NOW, None, put_for("a", "1", 100));
    let mut run = Move::begin(source);
    run.seal(9);
    for bench in [&mut run.source, &mut run.destination] {
        bench.apply(NOW + 200, Payload::Noop).unwrap();
        assert_eq!(bench.machine.applied().size.keys, 1);
    }
    run.switch();
    for (bench, keys) in [(&mut run.source, 1), (&mut run.destination, 0)] {
        bench.apply(NOW + 20_000, Payload::Noop).unwrap();
        assert_eq!((bench.machine.applied().size.keys, bench.count(StateKind::Value)), (keys, 1));
    }
}

#[test]
fn a_cancelled_move_leaves_nothing_at_the_destination() {
    let mut source = Bench::new(Limits::default());
    source.write(NOW, None, put("a", "1"));
    let mut run = Move::begin(source);
    run.seal(1);
    run.destination.end_and_purge(SlotSet::EMPTY);
    run.source.end_and_purge(SlotSet::ALL);
    assert_eq!(run.destination.count(StateKind::Value), 0);
    assert!(matches!(run.source.write(NOW, None, put("a", "2")), ApplyOutcome::Written(_)));
    let late = MoveStep::Begin { owned: SlotSet::ALL, moving: moving() };
    assert_eq!(run.source.step(late), MoveState::Ended);
}

#[test]
fn a_scan_jumps_over_partitions_of_other_slots_and_misses_no_key() {
    let mut bench = Bench::new(Limits::default());
    let foreign = (0..100).map(|number| format!("{{a}}{number}"));
    for key in foreign.chain(["{a|}", "{a~}", "{x}1"].map(String::from)) {
        bench.write(NOW, None, WriteOp::new(key, Mutation::put("v")));
    }
    let scan = |end: &[u8]| {
        let found = bench.machine.scan(
            &bench.store,
            &ScanQuery::new(KeyRange::new("", end.to_vec()), 10, 1_000),
            Some(&(SlotSet::ALL - moving())),
        );
        found.unwrap().rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
    };
    assert_eq!(scan(b""), ["{a|}", "{a~}", "{x}1"]);
    assert_eq!(scan(b"{a}9"), ["{a|}"]);
    let reverse = ScanQuery { direction: Direction::Reverse, ..ScanQuery::new(KeyRange::default(), 10, 1_000) };
    let found = bench.machine.scan(&bench.store, &reverse, Some(&(SlotSet::ALL - moving()))).unwrap();
    assert!(found.rows.iter().map(|(key, _)| key).eq(["{x}1", "{a~}", "{a|}"].iter()));
}

#[test]
fn two_groups_that_name_each_other_as_the_home_do_not_wait_forever() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.destination.run(NOW, prepare(1, "y", 7));
    run.switch();
    let asked =
        Decide { id: transaction(1), fingerprint: Some(Fingerprint(1)), cause: AbortCause::Abandoned, home_slot: None };
    let aborted = Decision::Aborted(AbortCause::NotPrepared { group: GROUP });
    let answer = run.destination.run(NOW, Command::Decide(asked));
    assert_eq!(answer, ApplyOutcome::Transaction(TransactionAnswer::Decision(aborted)));
    assert_eq!(run.destination.run(NOW, abort(1)), MOVING, "a client's request proves no second prepare");
}

#[test]
fn recent_outcomes_move_whether_they_precede_the_move_or_follow_its_first_pass() {
    let add = |bench: &mut Bench, sequence| bench.write(NOW, request(sequence, NOW, 1), increment("a", 1));
    let mut source = Bench::new(Limits::default());
    add(&mut source, 1);
    source.write(NOW, request(2, NOW, 1), increment("x", 1));
    let mut run = Move::begin(source);
    run.catch_up();
    add(&mut run.source, 3);

    run.switch();

    assert_eq!(run.destination.count(StateKind::Outcome), 2);
    for sequence in [1, 3] {
        assert!(matches!(add(&mut run.destination, sequence), ApplyOutcome::Repeated(_)));
    }
}

#[test]
fn the_smallest_page_takes_many_new_outcomes() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.catch_up();
    for client in 1..=50 {
        run.source.write(NOW, retries::plain(client, 1), increment("a", 1));
    }
    let pages = run.catch_up().len();
    assert!(pages <= 3, "{pages} pages");
    assert_eq!(run.destination.count(StateKind::Outcome), 50);
}

#[test]
fn the_copy_skips_new_keys_but_not_overwritten_ones() {
    let mut source = Bench::new(Limits::default());
    source.write(NOW, None, put("a", "old"));
    let mut run = Move::begin(source);
    run.source.write(NOW, None, put("a", "overwritten"));
    run.source.write(NOW, None, put("b", "new"));
    let copied = ["a", "b"].map(|key| run.pull(&Pull::Copy { start: key.into() }).keys);
    assert_eq!(copied, [1, 0]);
    run.switch();
    assert_eq!(run.destination.get("b").unwrap().0, "new");
}

#[test]
fn ids_that_have_expired_at_the_source_stay_expired_at_a_destination_that_is_behind() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    run.source.write(NOW, request(1, NOW, 1), put("a", "first"));
    run.source.run(NOW, transact(1));
    run.source.write(NOW + 7_200_000, None, put("a", "second"));
    run.switch();
    run.destination.restart();
    let retried = run.destination.write(NOW, request(1, NOW, 1), put("a", "first"));
    assert_eq!(retried, ApplyOutcome::Rejected(ApplyRejection::OutcomeExpired));
    run.destination.run(NOW, transact(1));
    assert_eq!(run.destination.get("a").unwrap().0, "second");
}

#[test]
fn a_source_is_not_swept_while_it_postpones_an_expiry() {
    let mut run = Move::begin(Bench::new(Limits::default()));
    let is_swept = |run: &mut Move, round| {
        let state = run.source.step(MoveStep::Seal { round, slots: moving() });
        matches!(state, MoveState::Source { is_swept: true, .. })
    };
    run.source.write(NOW, None, put_for("a", "1", 10));
    assert!(is_swept(&mut run, 1));
    run.source.write(NOW + 10, None, put("x", "1"));
    run.source.restart();
    assert!(!is_swept(&mut run, 2));
    run.source.step(MoveStep::Unseal { round: 3 });
    run.source.write(NOW + 1_000, None, put("x", "2"));
    assert!(is_swept(&mut run, 3));
}

#[test]
fn a_large_budget_skips_more_keys_but_copies_no_more_than_fits_in_an_entry() {
    let (mut source, value) = (Bench::new(Limits::default()), Bytes::from(vec![0; 1 << 20]));
    for key in (0..40).map(|n| format!("a{{x}}{n}")).chain((0..6).map(|n| format!("b{{a}}{n}"))) {
        let op = WriteOp::new(Bytes::from(key), Mutation::put(value.clone()));
        source.write(NOW, None, op);
    }
    let (owned, moving) = (SlotSet::ALL, moving());
    source.step(MoveStep::Begin { owned, moving });
    let copy = Pull::Copy { start: Bytes::new() };
    let Ok(MoveState::Page(page)) = source.machine.pull(&source.store, MOVE, &copy, u32::MAX, ReplicatedTime(NOW))
    else {
        panic!("no page");
    };
    assert_eq!((page.examined, page.keys), (44, 4));
}

#[test]
fn a_lease_keeps_its_remaining_time_if_either_group_jumps_during_its_move() {
    for (source_jump, destination_lead, destination_jump) in [(HOUR, HOUR, 0), (0, 900, 0), (0, 0, HOUR)] {
        let mut run = Move::begin(Bench::new(Limits::default()));
        run.source.write(NOW, None, acquire("a", 5_000));
        run.source.apply(NOW + 2_000, Payload::Noop).unwrap();
        run.source.apply(NOW + 2_000 + source_jump, Payload::Noop).unwrap();
        run.destination.apply(NOW + 2_000 + destination_lead, Payload::Noop).unwrap();
        run.catch_up();
        run.destination.apply(NOW + 2_000 + destination_lead + destination_jump, Payload::Noop).unwrap();

        // The driver needs this time to keep a value that has expired at the source from reappearing.
        let state = run.destination.step(MoveStep::Unseal { round: 0 });
        assert!(matches!(state, MoveState::Destination { time, .. } if time.0 == NOW + 2_000), "{state:?}");
        run.switch();
        assert_eq!(run.destination.time_until_expiry("a"), 3_000);
    }
}
