//! Linearizable gets at a backup with a read lease.

use super::expiry::put_for;
use super::*;
use bytes::Bytes;

pub(super) fn local_read(query: Query, seen: Option<LogPosition>) -> Operation {
    Operation::Read(ReadRequest { is_local: true, seen, ..ReadRequest::new(Level::Linearizable, query) })
}

fn local_get(keys: &[&'static str]) -> Operation {
    local_read(Query::get(keys.iter().copied().map(Bytes::from).collect()), None)
}

impl World {
    /// Returns a group that was quiescent, its primary, and a backup with a read lease. The key `k` has a value.
    pub(super) fn with_read_lease() -> (Self, NodeId, NodeId) {
        let (mut world, primary) = World::quiescent(Mode::Sync);
        let backup = NodeId(primary.0 % 3 + 1);
        assert!(matches!(world.ask(backup, local_get(&["k"])), Err(RequestError::NotPrimary { hint: Some(_) })));
        world.pass(40);
        (world, primary, backup)
    }

    /// Whether a backup with a read lease sends a get of these keys to the primary.
    pub(super) fn is_dirty(&mut self, backup: NodeId, keys: &[&'static str]) -> bool {
        match self.ask(backup, local_get(keys)) {
            Ok(answered) if answered.receipt.basis == StalenessBasis::ReadLease => false,
            Err(RequestError::CannotServe { level: Level::Linearizable, .. }) => true,
            other => panic!("unexpected response: {other:?}"),
        }
    }
}

#[test]
fn a_backup_serves_only_gets_that_ask_for_a_local_read() {
    let (mut world, primary, backup) = World::with_read_lease();
    world.group_messages = 0;
    let Answered { answer, receipt } = world.ask(backup, local_get(&["k"])).unwrap();

    assert_eq!(answer, world.ask(primary, local_get(&["k"])).unwrap().answer);
    assert_eq!((receipt.achieved, receipt.role), (Level::Linearizable, Role::Backup));
    assert_eq!((receipt.basis, world.group_messages), (StalenessBasis::ReadLease, 0));
    assert!(matches!(world.ask(backup, get("k", Level::Linearizable)), Err(RequestError::NotPrimary { .. })));
}

#[test]
fn a_group_becomes_quiescent_again_after_its_last_local_read() {
    let (mut world, _, backup) = World::with_read_lease();
    world.pass(9_000);
    assert!(!world.is_dirty(backup, &["k"]));

    world.pass(12_000);
    assert_eq!(world.quiescent_replicas(), 3);
}

#[test]
fn a_written_key_is_dirty_until_the_backup_has_applied_its_last_write() {
    let (mut world, primary, backup) = World::with_read_lease();
    for value in ["2", "3"] {
        world.ask(primary, write(vec![put("k", value)])).unwrap();
        assert!(world.is_dirty(backup, &["k"]));
        assert!(world.is_dirty(backup, &["other", "k"]));
        assert!(!world.is_dirty(backup, &["other"]));
    }

    // This append carries the commit of the last write.
    world.ask(primary, write(vec![put("other", "1")])).unwrap();
    assert!(!world.is_dirty(backup, &["k"]));
    assert!(world.is_dirty(backup, &["other"]));
}

#[test]
fn every_key_of_a_feed_is_dirty_until_the_backup_has_applied_its_last_append() {
    const ROW: &str = "{feed}/\x0480000000000000ab";
    let (mut world, primary, backup) = World::with_read_lease();
    world.upgrade_to(fulcrum_types::ClusterVersion::THIRD);
    world.pass(200);
    assert!(!world.is_dirty(backup, &[ROW]));

    let append = WriteOp::new("{feed}/", Mutation::Append { value: "v".into(), ttl: None });
    world.ask(primary, write(vec![append])).unwrap();
    assert!(world.is_dirty(backup, &[ROW]));
    assert!(!world.is_dirty(backup, &["{other}/\x0480000000000000ab"]));

    world.ask(primary, write(vec![put("other", "1")])).unwrap();
    assert!(!world.is_dirty(backup, &[ROW]));
}

#[test]
fn a_value_is_dirty_if_a_write_of_another_key_lets_it_expire() {
    let (mut world, primary, backup) = World::with_read_lease();
    world.ask(primary, write(vec![put_for("brief", 10)])).unwrap();
    world.ask(primary, write(vec![put("k", "2")])).unwrap();
    assert!(!world.is_dirty(backup, &["brief"]));

    world.ms += 15;
    world.ask(primary, write(vec![put("k", "3")])).unwrap();
    assert_eq!(world.read(primary, "brief", Level::Linearizable).0, None);
    assert!(world.is_dirty(backup, &["brief"]));
}

#[test]
fn a_receipt_names_an_unapplied_entry_only_if_the_session_has_seen_it() {
    let (mut world, primary, backup) = World::with_read_lease();
    let written = world.ask(primary, write(vec![put("other", "1")])).unwrap().receipt.position();
    let mut index_for = |seen| {
        let answered = world.ask(backup, local_read(Query::get(vec!["k".into()]), seen));
        answered.ok().map(|answered| answered.receipt.index)
    };

    assert_eq!(index_for(None), Some(written.index.prev()));
    assert_eq!(index_for(Some(written)), Some(written.index));
    assert_eq!(index_for(Some(LogPosition::new(written.epoch, written.index.next()))), None);
}

#[test]
fn all_keys_are_dirty_until_reads_have_decoded_a_long_backlog() {
    let (mut world, primary, backup) = World::with_read_lease();
    world.stalled = Some(NodeId(backup.0 % 3 + 1));
    for batch in 0..6 {
        let op = |number| WriteOp::new(Bytes::from(format!("{batch}/{number}")), Mutation::put(Bytes::new()));
        world.begin(primary, write((0..1_000).map(op).collect()));
    }

    assert!(world.is_dirty(backup, &["k"]));
    assert!(!world.is_dirty(backup, &["k"]));
    assert!(world.is_dirty(backup, &["5/999"]));
}
