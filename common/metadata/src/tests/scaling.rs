//! Tests of a scale in the stored cluster map.

use super::cluster::{cluster, memory, small};
use super::*;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceSpec};
use fulcrum_cluster::map::{ClusterMap, MapError};
use fulcrum_types::{
    Epoch, GroupId, Index, KeyspaceId, LogPosition, Mode, ModeChange, MoveChange, MoveId, ReplicatedTime, Seal,
    SlotMove, Traffic, Version,
};

const ID: KeyspaceId = KeyspaceId(1);

/// A cluster of 3 nodes with the keyspace `a`, which has 2 groups.
struct Fixture {
    store: ClusterStore,
    metadata: EmbeddedMetadata,
    clock: Arc<ManualClock>,
    map: Arc<ClusterMap>,
}

impl Fixture {
    async fn new() -> Self {
        let (metadata, clock) = memory();
        let store = cluster(metadata.clone(), 3).await;
        let (_, map) = store.create_keyspace("a", small()).await.unwrap();
        Self { store, metadata, clock, map }
    }

    fn keyspace(&self) -> &Keyspace {
        self.map.keyspace(ID).unwrap()
    }

    fn record(&self) -> SlotMove {
        self.keyspace().scaling.current.clone().unwrap()
    }

    fn slot_counts(&self) -> Vec<usize> {
        let groups = self.map.active_groups_of(ID);
        groups.map(|group| self.keyspace().slots.set_of(group).len()).collect()
    }

    async fn scale(&mut self, groups: u32) -> Result<(), String> {
        let begun = self.store.begin_scale("a", groups, Traffic::default(), 7, &Default::default()).await;
        self.map = begun.map_err(|error| error.to_string())?;
        Ok(())
    }

    /// Sends a change for the round of `record`. Returns whether it was applied.
    async fn change_in(&mut self, record: &SlotMove, change: MoveChange) -> bool {
        let before = self.store.load_map().await.unwrap();
        let changed = self.store.change_move(&self.map, ID, record.id, record.round, &change);
        self.map = changed.await.unwrap();
        assert_eq!(self.map, self.store.load_map().await.unwrap(), "the stored form differs");
        self.map != before
    }

    async fn change(&mut self, change: MoveChange) -> bool {
        self.change_in(&self.record(), change).await
    }

    /// The decision for the next `slots` slots.
    fn decision(&self, slots: usize) -> MoveChange {
        let record = self.record();
        MoveChange::Decide(Box::new(Seal {
            round: record.round,
            slots: record.remaining.iter().take(slots).collect(),
            position: LogPosition { epoch: Epoch(2), index: Index(3) },
            time: ReplicatedTime(4),
            version: Version(5),
        }))
    }

    async fn complete(&mut self) {
        while self.keyspace().scaling.current.is_some() {
            assert!(self.change(MoveChange::Claim { driver: u64::MAX }).await);
            assert!(self.change(self.decision(1024)).await);
            assert!(self.change(MoveChange::Finish).await);
        }
    }
}

#[tokio::test]
async fn a_keyspace_grows_and_shrinks_and_never_reuses_a_retired_group() {
    let mut f = Fixture::new().await;
    f.scale(4).await.unwrap();
    assert_eq!(f.store.configurations().await.unwrap().len(), 4);
    assert_eq!((f.keyspace().options.groups, &f.slot_counts()[2..]), (2, &[0, 0][..]));
    f.complete().await;
    assert_eq!((f.keyspace().options.groups, f.slot_counts()), (4, vec![256; 4]));

    let leaving = f.map.groups_of(ID).last().unwrap();
    f.scale(3).await.unwrap();
    assert!(!f.store.remove_retired(leaving).await.unwrap());
    f.complete().await;
    assert_eq!((f.keyspace().options.groups, f.slot_counts()), (3, vec![342, 341, 341]));
    f.scale(4).await.unwrap();
    f.complete().await;
    assert!(f.map.is_retired(leaving) && f.keyspace().slots.set_of(leaving).is_empty());

    assert!(f.store.remove_retired(leaving).await.unwrap());
    let map = f.store.load_map().await.unwrap();
    assert!(map.is_removed(leaving) && map.is_drained(leaving));
    assert_eq!(f.store.configuration(leaving).await.unwrap(), None);
}

#[tokio::test]
async fn a_seal_is_decided_only_in_its_own_round() {
    let mut f = Fixture::new().await;
    f.scale(3).await.unwrap();
    let (first, old_map, decision) = (f.record(), f.map.clone(), f.decision(16));
    assert!(f.change(MoveChange::Claim { driver: 9 }).await);
    assert!(!f.change(decision.clone()).await);
    // A driver with an old map must not overwrite the claim.
    f.map = old_map;
    assert!(!f.change_in(&first, decision).await);
    assert_eq!(f.keyspace().scaling.last_move(first.to), MoveId::ZERO);

    assert!(f.change(f.decision(16)).await);
    let assignment = f.keyspace().assignment().unwrap();
    assert_eq!(assignment.destination_slots, first.remaining - f.record().remaining);
    assert_eq!(assignment.destination_slots, f.record().decided.unwrap().slots);
    let last_moves = [first.from, first.to].map(|group| f.keyspace().scaling.last_move(group));
    assert_eq!(last_moves, [first.id; 2]);
    let again = Seal { round: f.record().round, ..f.record().decided.unwrap() };
    assert!(!f.change(MoveChange::Decide(Box::new(again))).await);
}

#[tokio::test]
async fn a_move_that_its_driver_cancels_is_repeated_for_the_remaining_slots() {
    let mut f = Fixture::new().await;
    f.scale(3).await.unwrap();
    assert!(f.change(f.decision(16)).await && f.change(MoveChange::Cancel).await);
    assert!(!f.change(f.decision(16)).await);
    let cancelled = f.record();
    assert!(f.change(MoveChange::Finish).await);
    let next = f.record();
    assert_eq!((next.id, next.remaining), (cancelled.id.next(), cancelled.remaining));
    f.complete().await;
    assert_eq!(f.slot_counts()[2], 341);
}

#[tokio::test]
async fn a_cancelled_scale_keeps_decided_slots_and_the_next_scale_evens_them_out() {
    let mut f = Fixture::new().await;
    f.scale(6).await.unwrap();
    assert!(f.change(f.decision(16)).await);
    let (sealed_in, decision) = (f.record(), f.decision(16));
    f.store.cancel_scale("a").await.unwrap();
    assert!(!f.change_in(&sealed_in, decision).await);
    assert!(f.scale(6).await.unwrap_err().contains("is being cancelled"));
    assert!(f.change(MoveChange::Finish).await);
    assert_eq!((f.keyspace().options.groups, f.slot_counts()[2]), (3, 16));
    assert_eq!((f.keyspace().scaling.retired.len(), f.keyspace().assignment()), (3, None));

    f.scale(3).await.unwrap();
    f.complete().await;
    assert!(f.slot_counts().iter().all(|count| (341..=342).contains(count)));
}

#[tokio::test]
async fn conflicting_and_impossible_requests_change_nothing() {
    let mut f = Fixture::new().await;
    let unchanged = f.map.clone();
    f.scale(2).await.unwrap();
    for groups in [0, 128] {
        assert!(f.scale(groups).await.unwrap_err().contains("use 1 to 127"));
    }
    assert_eq!(f.store.cancel_scale("a").await.unwrap(), unchanged);

    f.scale(4).await.unwrap();
    let begun = f.map.clone();
    f.scale(4).await.unwrap();
    assert!(f.scale(5).await.unwrap_err().contains("is being scaled to 4 groups"));
    let altered = f.store.begin_alter("a", &to_async()).await;
    assert!(matches!(altered, Err(StoreError::Map(MapError::Scaling { .. }))));
    assert_eq!(f.store.load_map().await.unwrap(), begun);
    f.complete().await;

    f.clock.advance(Duration::from_secs(3600));
    f.metadata.expire_leases().await.unwrap();
    assert!(f.scale(5).await.unwrap_err().contains("only 0 are running"));
    f.store.begin_alter("a", &to_async()).await.unwrap();
    assert!(f.scale(2).await.unwrap_err().contains("are being changed"));
}

fn to_async() -> KeyspaceSpec {
    KeyspaceSpec { mode: Some("async".into()), ..KeyspaceSpec::default() }
}

#[tokio::test]
async fn a_drop_ends_the_move() {
    let mut f = Fixture::new().await;
    f.scale(4).await.unwrap();
    f.store.begin_drop("a").await.unwrap();
    assert!(!f.change(f.decision(16)).await);
    assert_eq!(f.keyspace().assignment(), None);
    f.store.finish_drop(ID, true).await.unwrap();
    assert!(f.store.configurations().await.unwrap().is_empty());
}

#[tokio::test]
async fn new_groups_start_in_the_mode_to_which_the_keyspace_was_changed() {
    let f = Fixture::new().await;
    let (mut map, mut keyspace) = (ClusterMap::clone(&f.map), f.keyspace().clone());
    let to = Mode::Raft;
    keyspace.alteration.mode_change = Some(ModeChange { number: 1, to });
    map.insert_keyspace(keyspace);
    let group: GroupId = map.groups_of(ID).next().unwrap();
    assert_eq!(map.first_configuration(group).mode(Mode::Async), to);
}
