//! Tests of the queues. A number names a transaction, and each letter of a string is a key.

use super::*;
use crate::contract::{Plan, PlannedPart, PlannedRange, PlannedRead, Reply};
use bytes::Bytes;
use fulcrum_types::{
    AbortCause, Direction, Fingerprint, KeyRange, KeyWrite, Mutation, Observed, Part, Participant, RangeCheck,
    RangeQuery, RequestError, SlotSet, TransactionId,
};
use xxhash_rust::xxh3::xxh3_64;

const NONE: [u64; 0] = [];

#[derive(Default)]
struct Driver {
    queues: KeyQueues,
    now: Mono,
    /// All reads, by the number of their request.
    reads: Vec<Ticket>,
}

fn priority(number: u64) -> Priority {
    Priority(TransactionId::new(number, 1, 1))
}

fn keys(letters: &str) -> impl Iterator<Item = Bytes> {
    letters.bytes().map(|letter| Bytes::from(vec![letter]))
}

fn part(letters: &str) -> PlannedRead {
    let keys = keys(letters).collect();
    PlannedRead {
        participant: Participant::default(),
        seen: None,
        keys,
        ranges: Vec::new(),
        reservation: None,
        may_be_local: false,
    }
}

fn update(letters: &str) -> Part {
    Part {
        reads: keys(letters).map(|key| Observed::default().check(key)).collect(),
        writes: keys(letters).map(|key| KeyWrite::new(key, Mutation::Delete)).collect(),
        ..Part::default()
    }
}

fn commit_of(part: Part) -> QueuedCommit {
    let plan = Plan {
        schedule: crate::Schedule::HomeLast,
        id: TransactionId::default(),
        priority: Priority::default(),
        fingerprint: Fingerprint::default(),
        home: Participant::default(),
        home_slot: None,
        parts: vec![PlannedPart {
            participant: Participant::default(),
            seen: None,
            part,
            is_limited: false,
            may_be_local: false,
        }],
    };
    QueuedCommit::of(&plan, 0)
}

impl Driver {
    fn with_contended(letters: &str) -> Self {
        let mut driver = Self::default();
        driver.lose_conflict(letters);
        driver
    }

    fn begin_commit(&mut self, number: u64, part: Part) -> Ticket {
        let ticket = Ticket { priority: priority(number), request: RequestId(u64::MAX) };
        assert!(self.queues.begin_commit(self.now, ticket, commit_of(part)));
        ticket
    }

    fn lose_conflict(&mut self, letters: &str) {
        self.lose_conflict_with(update(letters));
    }

    fn lose_conflict_with(&mut self, part: Part) {
        let id = priority(0).0;
        let abort = Err(RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } });
        let ticket = self.begin_commit(0, part);
        self.queues.on_commit_result(self.now, ticket, &abort);
    }

    /// Begins a read that stays in flight. Returns whether it starts at once.
    fn begin(&mut self, number: u64, letters: &str, takes_locks: bool) -> bool {
        let ticket = Ticket { priority: priority(number), request: RequestId(self.reads.len() as u64) };
        self.reads.push(ticket);
        self.queues.begin_read(self.now, ticket, &HashedKey::of_read(&[part(letters)], |_| true), takes_locks)
    }

    /// Begins a read, and answers it if it starts at once.
    fn read(&mut self, number: u64, letters: &str) -> bool {
        let has_started = self.begin(number, letters, false);
        if has_started {
            self.queues.end_request(self.now, *self.reads.last().unwrap());
        }
        has_started
    }

    /// Answers the admitted reads, and returns their transactions.
    fn admitted(&mut self) -> Vec<u64> {
        self.queues.check_invariants(self.now).unwrap();
        let mut numbers = Vec::new();
        for request in self.queues.take_admitted() {
            let ticket = self.reads[request.0 as usize];
            self.queues.end_request(self.now, ticket);
            numbers.push(ticket.priority.0.begun_at_ms);
        }
        numbers
    }

    fn commit(&mut self, number: u64, letters: &str) -> Vec<u64> {
        let committed = Ok(Reply::Committed { parts: Vec::new(), receipts: Vec::new(), rounds: 1 });
        let ticket = self.begin_commit(number, update(letters));
        self.queues.on_commit_result(self.now, ticket, &committed);
        self.admitted()
    }

    fn pass(&mut self, time: Duration) -> Vec<u64> {
        self.now = self.now + time;
        self.queues.tick(self.now);
        self.admitted()
    }
}

#[test]
fn only_small_reads_of_contended_keys_wait_and_the_oldest_goes_first() {
    let mut driver = Driver::with_contended("a");
    assert!(driver.read(1, "ab"));
    assert!(driver.read(2, "b"));
    assert!(!driver.read(4, "a"));
    assert!(!driver.read(3, "a"));
    assert!(driver.read(5, "abcdefghijklmnopq"));
    assert_eq!(driver.commit(1, "ab"), [3]);
    assert_eq!(driver.commit(3, "a"), [4]);
}

#[test]
fn a_waiting_read_is_overtaken_only_four_times() {
    let mut driver = Driver::with_contended("ab");
    assert!(driver.read(1, "a"));
    assert!(!driver.read(2, "ab"));
    for number in 3..7 {
        assert!(driver.read(number, "b"));
        assert_eq!(driver.commit(number, "b"), NONE);
    }
    assert!(!driver.read(7, "b"));

    assert!(driver.read(1, "b"));
    assert_eq!(driver.commit(1, "ab"), [2]);
    assert_eq!(driver.commit(2, "ab"), [7]);
}

#[test]
fn a_read_does_not_wait_in_a_cycle() {
    let mut driver = Driver::with_contended("abc");
    assert!(driver.read(1, "a") && driver.read(2, "b") && driver.read(3, "c"));
    assert!(!driver.read(1, "b"));
    assert!(!driver.read(2, "c"));
    assert!(driver.read(3, "a"));
    assert_eq!(driver.commit(3, "ac"), [2]);
}

#[test]
fn only_the_first_read_with_locks_waits_and_others_wait_for_it() {
    let mut driver = Driver::with_contended("ab");
    assert!(driver.begin(1, "b", true));
    assert!(driver.read(2, "a"));
    assert!(driver.begin(1, "a", true));
    assert!(!driver.begin(3, "a", true));
    assert_eq!(driver.commit(2, "a"), NONE);
    assert_eq!(driver.commit(1, "a"), [3]);
}

#[test]
fn the_reservations_of_idle_and_of_stalled_transactions_expire() {
    let mut driver = Driver::with_contended("ab");
    assert!(driver.read(1, "a") && driver.begin(2, "b", false));
    assert!(!driver.read(3, "a") && !driver.read(4, "b"));
    assert_eq!(driver.pass(IDLE_MAX), [3]);
    assert_eq!(driver.pass(RESERVATION_MAX), [4]);
}

#[test]
fn a_reservation_lasts_twice_as_long_as_its_client_has_lately_worked() {
    let work = Duration::from_millis(50);
    let mut driver = Driver::with_contended("a");
    assert!(driver.read(1, "a"));
    driver.pass(work);
    driver.commit(1, "a");

    assert!(driver.read(2, "a") && !driver.read(3, "a"));
    assert_eq!(driver.pass(2 * work), NONE);
    assert_eq!(driver.pass(IDLE_MAX), [3]);
}

#[test]
fn a_wait_at_the_primary_does_not_shorten_a_reservation() {
    let mut driver = Driver::with_contended("a");
    assert!(driver.begin(1, "a", false) && !driver.read(2, "a"));
    driver.pass(RESERVATION_MAX * 2 / 3);
    driver.queues.end_request(driver.now, driver.reads[0]);
    driver.begin_commit(1, update("a"));
    assert_eq!(driver.pass(RESERVATION_MAX * 2 / 3), NONE);
}

#[test]
fn a_reservation_outlasts_the_wait_at_its_primary_unless_the_read_needs_another_group() {
    let other_group = PlannedRead { participant: Participant::new(0, 1), ..part("x") };
    for (mut parts, admitted) in [(vec![part("a")], &[][..]), (vec![part("a"), other_group], &[2])] {
        let mut driver = Driver::with_contended("a");
        assert!(driver.begin(1, "a", false) && !driver.read(2, "a"));
        driver.queues.add_reservations(driver.now, 7, priority(1), WAIT_MAX, &mut parts);
        assert_eq!(driver.pass(WAIT_MAX), admitted);
    }
}

#[test]
fn keys_of_several_reads_are_not_reserved_at_their_primaries() {
    let mut driver = Driver::with_contended("ab");
    for (letters, reaches_primary) in [("a", true), ("ac", true), ("b", false), ("a", false)] {
        assert!(driver.read(1, letters));
        let mut parts = [part(letters)];
        driver.queues.add_reservations(driver.now, 7, priority(1), WAIT_MAX, &mut parts);
        assert_eq!(parts[0].reservation.is_some(), reaches_primary, "{letters}");
    }
}

#[test]
fn a_range_is_reserved_at_its_lowest_group_after_a_conflict_of_a_write_into_it() {
    use Direction::{Forward, Reverse};
    for (covered, written, direction, is_reserved) in [
        (("b", "d"), "c", Forward, true),
        (("b", "d"), "x", Forward, false),
        (("b", "d"), "c", Reverse, false),
        (("w", "y"), "x", Reverse, true),
        (("c", "d"), "c", Forward, false),
    ] {
        let mut driver = Driver::default();
        let check = RangeCheck { range: KeyRange::new(covered.0, covered.1), ..RangeCheck::default() };
        driver.lose_conflict_with(Part { reads: Vec::new(), ranges: vec![check], ..update(written) });

        let query = RangeQuery { direction, ..RangeQuery::new(KeyRange::new("b", "y"), SlotSet::default()) };
        let mut parts = [3, 2, 4].map(|group| PlannedRead {
            participant: Participant::new(0, group),
            ranges: vec![PlannedRange { number: 0, query: query.clone() }],
            ..part("")
        });
        let keys = HashedKey::of_read(&parts, |_| true);
        let starts = [1, 2].map(|number| {
            let ticket = Ticket { priority: priority(number), request: RequestId(number) };
            driver.queues.begin_read(driver.now, ticket, &keys, false)
        });
        assert_eq!(starts, [true, !is_reserved], "{covered:?} {written} {direction:?}");

        driver.queues.add_reservations(driver.now, 7, priority(1), WAIT_MAX, &mut parts);
        assert_eq!(parts.map(|part| part.reservation.is_some()), [false, is_reserved, false]);
    }
}

#[test]
fn the_number_of_contended_keys_is_limited() {
    let mut driver = Driver::with_contended("a");
    driver.queues.contended = CONTENDED_MAX;
    driver.lose_conflict("b");
    assert!(driver.read(1, "b") && driver.read(2, "b"));
    driver.pass(Duration::ZERO);
    driver.lose_conflict("b");
    assert!(driver.read(3, "b") && !driver.read(4, "b"));
    assert_eq!(driver.queues.contended, 2);
}

#[test]
#[ignore = "slow"]
fn transactions_without_commits_block_a_key_for_a_tenth_of_the_time() {
    let mut driver = Driver::default();
    let mut blocked_ms = 0;
    for number in 1..=10_000 {
        driver.lose_conflict("a");
        blocked_ms += u32::from(!driver.read(number, "a"));
        driver.pass(Duration::from_millis(1));
    }
    assert!((900..=1_100).contains(&blocked_ms), "{blocked_ms}");
}

#[test]
fn random_requests_lose_no_wake_up_and_leave_nothing_behind() {
    let mut driver = Driver::default();
    for step in 0..20_000_u64 {
        let [action, number, choice, ..] = xxh3_64(&step.to_le_bytes()).to_le_bytes();
        let number = u64::from(number % 12);
        let letters = ["a", "b", "c", "d", "ab", "bc", "cd", "ad", "abc"][usize::from(choice % 9)];
        match action % 16 {
            0 => driver.lose_conflict(letters),
            1 => drop(driver.pass(Duration::from_millis(number))),
            2 => drop(driver.commit(number, letters)),
            3..=8 => drop(driver.commit(number, "abcd")),
            9 => {
                let Some(&ticket) = driver.queues.waiting.keys().next() else { continue };
                driver.queues.end_request(driver.now, ticket);
            }
            _ => _ = driver.read(number, letters),
        }
        driver.admitted();
    }

    for _ in 0..100 {
        driver.pass(WAIT_MAX);
    }
    let KeyQueues { queues, writers, contenders, waiting, .. } = driver.queues;
    assert!(queues.is_empty() && writers.is_empty() && contenders.is_empty() && waiting.is_empty());
}
