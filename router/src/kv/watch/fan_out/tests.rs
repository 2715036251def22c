//! Tests of a subscription's state, against a model of a group's log.

use super::*;
use fulcrum_test_support::Rng;
use fulcrum_types::{Change, ChangeKind, LogPosition, SlotSet, Split, Version};
use tokio::time::Instant;

fn origin(applied: LogPosition) -> Origin {
    Origin {
        replica: Default::default(),
        applied,
        map_version: Default::default(),
        time: Default::default(),
        polled_at: Default::default(),
        fresh_as_of: None,
        proven: None,
        received: Instant::now(),
    }
}

/// The epoch changes after every 50 entries.
fn at(index: u64) -> LogPosition {
    LogPosition::new(1 + index / 50, index)
}

fn fan_out() -> FanOut {
    FanOut::new(SubscriptionId { group: GroupId(1), is_bulk: false }, origin(at(0)))
}

fn change(index: u64, ordinal: u32, key: String) -> Change {
    let kind = ChangeKind::Delete { version: Version(index) };
    Change {
        position: at(index),
        ordinal,
        time: Default::default(),
        key: key.into(),
        kind,
        transaction: None,
        ends_entry: false,
    }
}

/// Answers a poll like a node that has applied `applied` entries. Each entry has 2 changes, and each 37th a split.
fn poll(after: Cursor, selection: &Selection, applied: u64) -> WatchPage {
    let mut page =
        WatchPage { changes: Vec::new(), reached: after, split: None, origin: origin(at(applied)), intents: None };
    for index in after.position.index.0..=applied {
        if index % 37 == 0 && index > after.position.index.0 {
            let split = Split { child: GroupId(2), slots: SlotSet::ALL, position: at(0) };
            return WatchPage { reached: Cursor::within(at(index)), split: Some(Box::new(split)), ..page };
        }
        let unsent = (0..2).filter(|ordinal| (Index(index), *ordinal) >= rank(after));
        let changes = unsent.map(|ordinal| change(index, ordinal, (index * u64::from(ordinal + 7) % 31).to_string()));
        page.changes.extend(changes.filter(|change| selection.matches(&change.key)));
        page.reached = Cursor::behind(at(index));
    }
    page
}

struct Client {
    selection: Selection,
    subscriber: Arc<Subscriber>,
    is_idle: bool,
    cursor: Cursor,
    changes: Vec<Change>,
    splits: usize,
}

impl Client {
    fn new(fan_out: &mut FanOut, selection: Selection) -> Self {
        let subscriber = Subscriber::new(&selection, false);
        fan_out.join(subscriber.clone());
        Self { selection, subscriber, cursor: Cursor::behind(at(0)), is_idle: false, changes: Vec::new(), splits: 0 }
    }

    fn take_wakeup(&self) -> bool {
        self.subscriber.take_wakeup(|_| true).is_some()
    }

    fn read(&self, fan_out: &mut FanOut) -> Lookup {
        fan_out.read(&self.subscriber, self.cursor, &self.selection, usize::MAX, |_| true)
    }

    fn receive(&mut self, page: WatchPage) {
        self.cursor = page.reached;
        self.changes.extend(page.changes);
        self.splits += usize::from(page.split.is_some());
    }

    fn step(&mut self, fan_out: &mut FanOut, applied: u64, rng: &mut Rng) {
        if std::mem::take(&mut self.is_idle) {
            assert_eq!(fan_out.cursor_of(&self.subscriber), self.cursor);
        }
        match fan_out.read(&self.subscriber, self.cursor, &self.selection, 1 + rng.index(999), |_| rng.chance(80)) {
            Lookup::Page(page) => {
                self.is_idle = true;
                return self.receive(page);
            }
            Lookup::Joining | Lookup::Ahead => return,
            Lookup::Behind(after) => self.receive(poll(after, &self.selection, applied)),
            Lookup::NeedsMemory(_) => {}
            other => panic!("{other:?}"),
        }
        self.subscriber.wake(GroupId(1));
    }

    /// Joins again, from a token that ends within the last entry that the client has received.
    fn resume(&mut self, fan_out: &mut FanOut) {
        if let Some(last) = self.changes.pop_if(|last| Cursor::behind(last.position) == self.cursor) {
            self.cursor.part = Some(last.ordinal);
        }
        fan_out.leave(&self.subscriber);
        fan_out.join(self.subscriber.clone());
        self.subscriber.wake(GroupId(1));
        self.is_idle = false;
    }
}

#[test]
fn every_member_gets_its_changes_once_despite_evictions_resumes_and_failovers() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut fan_out = fan_out();
        let selections = [
            Selection::Key("1".into()),
            Selection::Key("x".into()),
            Selection::Prefix("2".into()),
            Selection::Prefix("2".into()),
        ];
        let mut clients = selections.map(|selection| Client::new(&mut fan_out, selection));
        let mut cache = VecDeque::new();
        let mut applied = 0;
        let mut in_flight = fan_out.next_poll();
        for step in 0..1_400 {
            let client = &mut clients[rng.index(4)];
            // In the last steps, only wake-ups make the clients read.
            match rng.below(if step < 1_000 { 10 } else { 4 }) {
                0 => {
                    let reached = applied - rng.below(3).min(applied);
                    cache.push_back(Arc::new(poll(in_flight.0, &in_flight.1, reached)));
                    fan_out.publish(&cache[cache.len() - 1], None).unwrap();
                    in_flight = fan_out.next_poll();
                }
                1..=3 if client.take_wakeup() => client.step(&mut fan_out, applied, &mut rng),
                4 => client.step(&mut fan_out, applied, &mut rng),
                5 => drop(cache.pop_front()),
                6 if rng.chance(20) => client.resume(&mut fan_out),
                6 if client.is_idle && fan_out.skip(&client.subscriber) => {
                    client.cursor = fan_out.cursor_of(&client.subscriber);
                }
                7.. => applied += 1,
                _ => {}
            }
        }
        for client in clients {
            let mut alone = Client::new(&mut fan_out, client.selection);
            while alone.cursor != Cursor::behind(at(applied)) {
                alone.receive(poll(alone.cursor, &alone.selection, applied));
            }
            assert_eq!((client.changes, client.splits), (alone.changes, alone.splits), "seed {seed}");
        }
    }
}

#[test]
fn a_page_wakes_only_the_members_that_select_one_of_its_keys() {
    let mut fan_out = fan_out();
    let clients: Vec<_> =
        (0..1_000).map(|key| Client::new(&mut fan_out, Selection::Key(format!("{key}").into()))).collect();
    let (cursor, union) = fan_out.next_poll();
    assert!(clients.iter().all(Client::take_wakeup));
    fan_out.publish(&Arc::new(poll(cursor, &union, 1)), None).unwrap();
    assert!((0..clients.len()).filter(|key| clients[*key].take_wakeup()).eq([7, 8]));
    assert!(matches!(clients[7].read(&mut fan_out), Lookup::Behind(_)), "no cache keeps the page");
    assert!(matches!(clients[9].read(&mut fan_out), Lookup::Page(page) if page.reached.position == at(1)));
}

#[test]
fn a_member_that_joins_during_a_poll_waits_for_the_next_one() {
    let mut fan_out = fan_out();
    Client::new(&mut fan_out, Selection::Key("1".into()));
    let (cursor, union) = fan_out.next_poll();
    let late = Client::new(&mut fan_out, Selection::Key("7".into()));

    // The first entry changes key 7, but the poll in flight has not asked for that key.
    let page = Arc::new(poll(cursor, &union, 1));
    fan_out.publish(&page, None).unwrap();
    assert!(matches!(late.read(&mut fan_out), Lookup::Joining), "the watch skips a change");
    fan_out.next_poll();
    assert!(matches!(late.read(&mut fan_out), Lookup::Behind(after) if after == late.cursor));
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "the watch skips a change")]
fn the_planted_join_of_a_running_poll_is_found() {
    let _active = fulcrum_types::planted::activate("WatchJoinsRunningPoll");
    a_member_that_joins_during_a_poll_waits_for_the_next_one();
}

#[test]
fn a_member_that_fills_the_pages_leaves_the_polls_even_if_it_never_reads() {
    let mut fan_out = fan_out();
    let broad = Client::new(&mut fan_out, Selection::All);
    let narrow = Client::new(&mut fan_out, Selection::Key("1".into()));
    fan_out.next_poll();
    let changes = (0..1_000).map(|ordinal| change(1, ordinal, ordinal.to_string())).collect();
    let page = Arc::new(WatchPage {
        changes,
        reached: Cursor::behind(at(1)),
        split: None,
        origin: origin(at(2)),
        intents: None,
    });
    fan_out.publish(&page, None).unwrap();
    assert!(!fan_out.next_poll().1.matches(b"2"));
    assert!(matches!(broad.read(&mut fan_out), Lookup::Bulk));
    assert!(matches!(narrow.read(&mut fan_out), Lookup::Page(page) if page.changes.len() == 1));
}

#[test]
fn the_pages_serve_no_cursor_of_another_history() {
    let mut fan_out = fan_out();
    let mut client = Client::new(&mut fan_out, Selection::Key("x".into()));
    let (_, union) = fan_out.next_poll();
    fan_out.publish(&Arc::new(poll(Cursor::behind(at(40)), &union, 60)), None).unwrap();
    for index in [55, 65] {
        client.cursor = Cursor::behind(LogPosition::new(1, index));
        assert!(matches!(client.read(&mut fan_out), Lookup::Behind(cursor) if cursor == client.cursor));
    }
    client.cursor = Cursor::behind(at(55));
    fan_out.fail(RequestError::HistoryLost { group: GroupId(1), seen: at(60) });
    assert!(matches!(client.read(&mut fan_out), Lookup::Failed(_)));
}

#[test]
fn a_subscription_ends_before_its_offsets_overflow() {
    let mut fan_out = fan_out();
    let client = Client::new(&mut fan_out, Selection::Key("x".into()));
    let (_, union) = fan_out.next_poll();
    let page = |index| Arc::new(poll(Cursor::behind(at(index)), &union, index));
    let last = (1 << 31) - 1;
    fan_out.publish(&page(last), None).unwrap();
    assert!(matches!(fan_out.publish(&page(last + 1), None), Err(RequestError::Compacted { .. })));
    assert!(fan_out.skip(&client.subscriber));
    assert_eq!(fan_out.cursor_of(&client.subscriber), Cursor::behind(at(last)));
}
