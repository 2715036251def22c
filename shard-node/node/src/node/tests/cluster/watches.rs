//! Tests of watches, also during failovers.

use super::*;

/// A test client for a watch. It keeps its cursor and can send each poll to any replica.
struct Watch {
    cursor: Cursor,
    reported: Vec<Change>,
}

const FRESH: Level = Level::Bounded(Duration::from_secs(2));

fn step(after: Option<Cursor>, level: Level, wait_ms: u64) -> Operation {
    let query = Query::Changes(ChangesQuery { wait: Duration::from_millis(wait_ms), ..all_changes(after) });
    Operation::Read(ReadRequest::new(level, query))
}

fn reported(answered: Answered) -> (Vec<Change>, Cursor) {
    match answered.answer {
        Answer::Changes { changes, reached, .. } => (changes, reached),
        other => panic!("expected changes: {other:?}"),
    }
}

impl Watch {
    /// A watch from the beginning of the group's log.
    fn new() -> Self {
        Watch { cursor: Cursor::default(), reported: Vec::new() }
    }

    /// Sends one poll to a node, which may reject it.
    fn step(&mut self, world: &mut World, node: NodeId, wait_ms: u64) -> Result<usize, RequestError> {
        let answered = world.ask(node, step(Some(self.cursor), FRESH, wait_ms))?;
        let (changes, reached) = reported(answered);
        let count = changes.len();
        assert!(reached.position.index >= self.cursor.position.index, "the cursor of a watch moved backwards");
        self.reported.extend(changes);
        self.cursor = reached;
        Ok(count)
    }

    /// Polls a node until there are no more changes.
    fn catch_up(&mut self, world: &mut World, node: NodeId) {
        while self.step(world, node, 40).unwrap() > 0 {}
    }
}

fn written(answered: &Answered) -> u64 {
    match answered.answer.written() {
        Some([WriteOutcome::Applied { version, .. }]) => version.0,
        _ => panic!("{:?}", answered.answer),
    }
}

#[test]
fn every_replica_reports_the_same_changes() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    for value in ["1", "2", "3"] {
        world.ask(primary, write(vec![put("a", value), put("b", value)])).unwrap();
    }
    world.pass(300);
    let mut first: Option<Vec<Change>> = None;
    for node in (1..=3).map(NodeId) {
        let mut watch = Watch::new();
        watch.catch_up(&mut world, node);
        assert_eq!(watch.reported.len(), 6);
        assert_eq!(*first.get_or_insert_with(|| watch.reported.clone()), watch.reported);
    }
}

#[test]
fn a_waiting_poll_reports_a_write_at_once_and_an_empty_poll_proves_freshness() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    let from = reported(world.ask(primary, step(None, Level::Linearizable, 0)).unwrap()).1;
    let id = RequestId(9_000);
    let waits = group_request(step(Some(from), FRESH, 2_000));
    world.inbox.push_back((primary, Event::Request { id, request: waits }));
    world.pass(500);
    assert!(!world.replies.contains_key(&id.0), "the poll must wait for a change");
    let version = written(&world.ask(primary, write(vec![put("a", "1")])).unwrap());
    let answered = world.replies.remove(&id.0).expect("the poll must be answered with the write").unwrap();
    let (changes, reached) = reported(answered);
    assert_eq!((changes.len(), reached.position.index), (1, Index(version)));

    let backup = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    world.pass(300);
    let answered = world.ask(backup, step(Some(reached), FRESH, 100)).unwrap();
    assert!(answered.receipt.staleness.is_some_and(|bound| bound < Duration::from_secs(2)));
    assert_eq!(reported(answered), (vec![], reached));
    // With its peers down, the backup cannot prove a staleness bound. It must not answer that nothing has changed.
    for node in (1..=3).map(NodeId).filter(|node| *node != backup) {
        world.crash(node);
    }
    world.pass(600);
    let level = Level::Bounded(Duration::from_millis(300));
    let refused = world.ask(backup, step(Some(reached), level, 100)).unwrap_err();
    assert!(matches!(refused.action(), ErrorAction::Redirect | ErrorAction::Retry), "{refused:?}");
}

#[test]
fn a_watch_that_has_seen_a_lost_write_fails_with_history_lost() {
    let (mut world, old) = World::in_sync_group(Mode::Async);
    world.ask(old, write(vec![put("a", "1")])).unwrap();
    world.pass(200);
    let mut watch = Watch::new();
    watch.catch_up(&mut world, old);
    let before = watch.cursor;
    // The backups receive neither this write nor any later message from the old primary.
    let request = group_request(write(vec![put("lost", "1")]));
    let id = RequestId(9_999);
    world.iterate(old, Event::Request { id, request });
    while let Some(done) = world.disks[&old].complete() {
        world.iterate(old, Event::BatchDone(done));
    }
    let request = group_request(step(Some(before), FRESH, 0));
    let id = RequestId(10_000);
    world.iterate(old, Event::Request { id, request });
    world.inbox.clear();
    let (changes, reached) = reported(world.replies.remove(&id.0).unwrap().unwrap());
    assert_eq!(changes[0].key, "lost");
    world.crash(old);
    let new = world.primary();
    world.ask(new, write(vec![put("b", "1")])).unwrap();
    watch.cursor = reached;
    let refused = watch.step(&mut world, new, 0).unwrap_err();
    assert_eq!((refused.code(), refused.action()), ("HISTORY_LOST", ErrorAction::FixRequest));
    // A watch that has not seen the lost write can continue.
    watch.cursor = before;
    watch.catch_up(&mut world, new);
    assert_eq!(watch.reported.last().unwrap().key, "b");
}
