//! Tests that the checks detect violations in histories.

use super::*;
use crate::checked_load::health::problem_of;
use fulcrum_checker::{Call, ClientLog, Facts, Outcome, ValueId};
use fulcrum_client::{ClusterStatus, GroupStatus, ReplicaStatus};
use fulcrum_types::{GroupId, Index, LogPosition, NodeId, Role, StalenessBasis};
use std::time::Duration;

const GROUP: GroupId = GroupId(1);

fn status() -> ClusterStatus {
    let replica = |node| ReplicaStatus { node, last_index: 9, applied_index: 9, ..ReplicaStatus::default() };
    let group = GroupStatus {
        id: GROUP.0,
        keyspace: "k".to_owned(),
        in_sync: vec![1, 2],
        replicas: vec![replica(1), replica(2)],
        ready: true,
        ..GroupStatus::default()
    };
    ClusterStatus { groups: vec![group], ..ClusterStatus::default() }
}

fn facts(epoch: u64, index: u64) -> Facts {
    Facts {
        group: GROUP,
        replica: NodeId(epoch),
        role: Role::Primary,
        achieved: Level::Linearizable,
        position: LogPosition::new(epoch, index),
        acknowledged_by: [NodeId(1), NodeId(2)].into(),
        durable: true,
        staleness: Some(Duration::ZERO),
        basis: StalenessBasis::None,
    }
}

/// Returns a client log with three acknowledged writes: two in epoch 1, followed by one in epoch 2.
fn three_writes(second_index: u64, third_index: u64) -> ClientLog {
    let mut log = ClientLog::new(ClientId(1));
    for (at, epoch, index) in [(10, 1, 5), (30, 1, second_index), (50, 2, third_index)] {
        let value = ValueId::of(format!("value {at}").as_bytes());
        let ticket = log.begin(at, Bytes::from(format!("key {at}")), Call::Put(value));
        let outcome = Outcome::Written { version: Some(Index(index)) };
        log.end(ticket, at + 10, outcome, Some(facts(epoch, index)));
    }
    log
}

fn finals(of: &[u64]) -> BTreeMap<Bytes, ObservedValue> {
    let versions = BTreeMap::from([(10, 5), (30, 6), (50, 7)]);
    let one = |at: &u64| {
        let seen = ObservedValue::Present {
            value: ValueId::of(format!("value {at}").as_bytes()),
            version: Some(Index(versions[at])),
        };
        (Bytes::from(format!("key {at}")), seen)
    };
    of.iter().map(one).collect()
}

fn judged(history: &History, finals: BTreeMap<Bytes, ObservedValue>) -> KeyspaceChecks {
    let health = ClusterHealth { status: status(), certificates: Vec::new(), problem: None, took: Duration::ZERO };
    keyspace("k", Mode::Sync, history, &finals, &health)
}

fn broken(judged: &KeyspaceChecks) -> Vec<&str> {
    let broken = judged.checks.iter().filter(|check| !check.holds());
    broken.map(|check| check.name.as_str()).collect()
}

#[test]
fn a_correct_history_passes() {
    let history = History::merge([three_writes(6, 7)]);
    let judged = judged(&history, finals(&[10, 30, 50]));
    assert_eq!(broken(&judged), [""; 0], "{judged:?}");
    assert_eq!(judged.lost, []);
}

#[test]
fn a_lost_write_is_found_in_the_log_and_in_the_final_values() {
    // The second write was acknowledged at index 6, and the next epoch reused that index. The key of the second write
    // has no value at the end.
    let history = History::merge([three_writes(6, 6)]);
    let judged = judged(&history, finals(&[10, 50]));
    let broken = broken(&judged);
    assert!(broken.contains(&"no acknowledged write is lost"), "{broken:?}");
    assert!(broken.contains(&"final value of every key"), "{broken:?}");
    assert_eq!(judged.lost, [ClientId(1)]);
}

#[test]
fn a_stale_read_is_not_linearizable() {
    let mut reader = ClientLog::new(ClientId(2));
    let ticket = reader.begin(100, "key 50".into(), Call::Get(Level::Linearizable));
    reader.end(ticket, 110, Outcome::Read(ObservedValue::Absent), None);
    let history = History::merge([three_writes(6, 7), reader]);
    let judged = judged(&history, finals(&[10, 30, 50]));
    assert!(broken(&judged).contains(&"linearizable"), "{judged:?}");
}

#[test]
fn a_group_without_a_primary_or_with_a_lagging_replica_is_not_healthy() {
    let mut status = status();
    assert_eq!(problem_of(&status), None);
    status.groups[0].replicas[0].applied_index = 8;
    assert!(problem_of(&status).unwrap().contains("behind"));
    status.groups[0].ready = false;
    assert!(problem_of(&status).unwrap().contains("no serving primary"));
}
