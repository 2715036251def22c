//! Values with a time to live in a group without writes.

use super::*;

pub(super) fn put_for(key: &'static str, ttl_ms: u64) -> WriteOp {
    WriteOp::new(key, Mutation::Put { value: "v".into(), ttl: Some(Duration::from_millis(ttl_ms)) })
}

impl World {
    fn last_of(&self, node: NodeId) -> Index {
        let status = self.nodes[&node].group_status(GROUP, at(self.ms)).unwrap();
        status.last.index
    }
}

#[test]
fn a_value_expires_on_every_replica_without_writes() {
    for mode in [Mode::Sync, Mode::Async] {
        let (mut world, primary) = World::in_sync_group(mode);
        world.ask(primary, write(vec![put_for("brief", 500)])).unwrap();
        world.pass(300);
        for node in (1..=3).map(NodeId) {
            assert!(world.read(node, "brief", Level::Eventual).0.is_some(), "expired too early on {node}");
        }
        world.pass(500);
        for node in (1..=3).map(NodeId) {
            assert_eq!(
                world.read(node, "brief", Level::Eventual).0,
                None,
                "the value has not expired on {node} ({mode})"
            );
        }
    }
}

#[test]
fn a_watch_reports_an_expired_value() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    world.ask(primary, write(vec![put_for("brief", 500)])).unwrap();
    world.pass(1_000);
    let query = Query::Changes(all_changes(Some(Cursor::default())));
    let step = Operation::Read(ReadRequest::new(Level::Linearizable, query));
    let answer = world.ask(primary, step).unwrap().answer;
    let Answer::Changes { changes, .. } = answer else { panic!("expected changes: {answer:?}") };
    let [Change { kind: ChangeKind::Put(put), .. }, Change { key, kind, .. }] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!((&key[..], kind), (&b"brief"[..], &ChangeKind::Expire { version: put.version }));
}

#[test]
fn a_group_without_expired_values_proposes_no_entries() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    world.ask(primary, write(vec![put("lasting", "v"), put_for("later", 60_000)])).unwrap();
    let before = world.last_of(primary);
    world.pass(5_000);
    assert_eq!(world.last_of(primary), before);
}

#[test]
fn many_expired_values_are_removed_by_few_entries() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    let keys: Vec<&'static str> = (0..300).map(|n| &*format!("k{n}").leak()).collect();
    let ops = keys.iter().map(|key| put_for(key, 500)).collect();
    world.ask(primary, write(ops)).unwrap();
    let before = world.last_of(primary);
    // Each log entry removes 64 expired values, so the primary must append several entries.
    world.pass(500 + 300);
    let entries = world.last_of(primary).0 - before.0;
    assert_eq!(entries, 5);
    for key in keys {
        assert_eq!(world.read(primary, key, Level::Linearizable).0, None, "{key} has not expired");
    }
}

#[test]
fn a_primary_without_backups_proposes_at_most_one_expiry_entry() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    world.ask(primary, write(vec![put_for("brief", 900)])).unwrap();
    let before = world.last_of(primary);
    for node in (1..=3).map(NodeId).filter(|node| *node != primary) {
        world.crash(node);
    }
    world.pass(400);
    // The primary is the only running replica, and its lease ends before the value expires.
    world.pass(4_000);
    let log = world.last_of(primary);
    assert!(log.0 <= before.0 + 1, "the log grew from index {before} to {log}");
}
