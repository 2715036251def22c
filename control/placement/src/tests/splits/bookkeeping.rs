//! Splits of groups with many records of retries and transactions.

use super::*;
use crate::tests::world::Layout;

fn model(bookkeeping_bytes: u64) -> Model {
    let mut model = Model::new(World::new(Layout { nodes: 3, zones: 0, groups: 2, replicas: 3 }));
    model.bookkeeping_bytes = bookkeeping_bytes;
    model.keyspace().idempotency_retention = Duration::from_secs(600);
    model.run_for(2);
    model
}

#[test]
#[ignore = "slow"]
fn a_scale_copies_few_records_and_continues_when_they_have_expired() {
    let small: fn(NodeId) -> u64 = |_| 100 * MIB;
    for (disk_bytes, groups) in [(small, 6), (|_| 1000 * GIB, 16)] {
        let mut model = model(4 * MIB);
        model.disk_bytes = disk_bytes;
        model.run_for(10);
        model.keyspace().target_groups = Some(128);
        model.run_for(600);
        assert_eq!(model.slot_counts().len(), groups);
        assert!(assess(&model.world.cluster_state).scales[0].waiting.is_some());

        model.bookkeeping_bytes = 0;
        model.run_for(60);
        assert_eq!(model.slot_counts().len(), 128);
    }
}

#[test]
#[ignore = "slow"]
fn a_busy_keyspace_doubles_whenever_its_inherited_records_have_expired() {
    let mut model = model(GIB);
    model.keyspace().target_groups = Some(8);
    for groups in [4, 8] {
        model.run_for(1_200);
        assert_eq!(model.slot_counts().len(), groups);
    }
}

#[test]
fn a_split_for_size_does_not_wait_for_inherited_records() {
    let mut model = model(GIB);
    model.slot_bytes.fill(MIB);
    model.run_for(1_200);
    assert!(model.slot_counts().len() >= 8);
}
