//! Tests of scales and splits in the stored cluster map.

use super::cluster::{cluster, memory, small};
use super::*;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, MAX_GROUPS, MAX_INITIAL_GROUPS};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_placement::ring::split_slots;
use fulcrum_placement::{SplitProposal, SplitReason};
use fulcrum_types::{GroupConfiguration, KeyspaceId, NodeId};
use futures::StreamExt;

const ID: KeyspaceId = KeyspaceId(1);

/// A cluster of 3 nodes with the keyspace `a`.
struct Fixture {
    store: ClusterStore,
    leader: Leader,
    map: Arc<ClusterMap>,
}

impl Fixture {
    async fn new(groups: u32) -> Self {
        let store = cluster(memory().0, 3).await;
        let (_, map) = store.create_keyspace("a", KeyspaceOptions { groups, ..small() }).await.unwrap();
        let node = NodeId(1);
        let lease = store.register_node(node, map.nodes()[&node].clone(), Duration::from_secs(60)).await.unwrap();
        store.lead_placement(node, lease).await.unwrap();
        let leader = store.placement_leader().await.unwrap().unwrap();
        Self { store, leader, map }
    }

    fn keyspace(&self) -> &Keyspace {
        self.map.keyspace(ID).unwrap()
    }

    /// Proposes a split of every group. Returns the decisions of all planned splits.
    async fn plan(&mut self, reason: SplitReason) -> Vec<SplitEnd> {
        let groups = self.keyspace().slots.sets().iter().filter(|(_, slots)| slots.len() > 1);
        let proposals = groups.map(|(&parent, slots)| SplitProposal { parent, slots: split_slots(slots), reason });
        self.store.plan_splits(self.leader, &Vec::from_iter(proposals)).await.unwrap();
        self.map = self.store.load_map().await.unwrap();
        let first = || Some(GroupConfiguration { primary: Some(NodeId(2)), ..GroupConfiguration::default() });
        let plans = self.map.split_plans();
        plans.map(|(parent, plan)| SplitEnd { parent, child: plan.child, configuration: first() }).collect()
    }

    async fn end(&mut self, ends: &[SplitEnd]) {
        self.map = self.store.end_splits(&self.map, ends).await.unwrap();
        assert_eq!(self.map, self.store.load_map().await.unwrap(), "the stored form differs");
    }
}

#[tokio::test]
async fn a_watch_reports_the_decided_map_before_the_configurations_of_the_children() {
    let mut f = Fixture::new(2).await;
    let ends = f.plan(SplitReason::Size).await;
    let mut events = f.store.watch();
    assert_eq!(events.by_ref().take(3).count().await, 3);

    f.end(&ends).await;
    assert_eq!(f.keyspace().options.groups, 4);
    assert_eq!(events.next().await, Some(ClusterEvent::Map(f.map.clone())));
    for end in ends {
        let Some(ClusterEvent::Configuration(group, first)) = events.next().await else { panic!("no configuration") };
        assert_eq!((group, first.primary, first.store_version().0), (end.child, Some(NodeId(2)), f.map.version().0));
    }
}

#[tokio::test]
async fn only_the_first_end_of_a_split_applies_even_on_an_old_map() {
    let mut f = Fixture::new(2).await;
    let decisions = f.plan(SplitReason::Size).await;
    let aborts = Vec::from_iter(decisions.iter().map(|end| SplitEnd { configuration: None, ..*end }));
    let planned = f.map.clone();
    f.end(&aborts[..1]).await;

    let decided = f.store.end_splits(&planned, &decisions).await.unwrap();
    for repeated in [&aborts, &decisions] {
        assert_eq!(f.store.end_splits(&planned, repeated).await.unwrap(), decided);
    }
    assert!(decided.is_removed(decisions[0].child) && decided.groups().contains_key(&decisions[1].child));
    assert!(f.store.configurations().await.unwrap().keys().eq(decided.groups().keys()));
}

#[tokio::test]
async fn plans_need_the_leader_and_respect_the_target_and_max_groups() {
    let mut f = Fixture::new(4).await;
    f.store.begin_scale("a", 5).await.unwrap();
    assert_eq!(f.plan(SplitReason::Scale).await.len(), 1);
    f.store.begin_scale("a", 4).await.unwrap();
    assert_eq!(f.plan(SplitReason::Scale).await, [], "the present number cancels the scale");
    let error = f.store.begin_scale("a", 3).await.unwrap_err().to_string();
    assert!(error.contains("has 4 groups") && error.contains("`fulcrum export`"), "{error}");

    let limit = |groups| KeyspaceSpec { max_groups: Some(groups), ..KeyspaceSpec::default() };
    f.store.begin_scale("a", 9).await.unwrap();
    f.store.begin_alter("a", &limit(6)).await.unwrap();
    assert_eq!(f.plan(SplitReason::Size).await.len(), 2);
    assert_eq!(f.keyspace().scaling.target, Some(6));

    f.store.begin_alter("a", &limit(7)).await.unwrap();
    f.store.resign_placement(f.leader).await.unwrap();
    assert_eq!(f.plan(SplitReason::Size).await, []);
}

#[tokio::test]
async fn a_mode_change_aborts_the_splits_and_delays_the_scale() {
    let mut f = Fixture::new(2).await;
    f.store.begin_scale("a", 4).await.unwrap();
    let decisions = f.plan(SplitReason::Scale).await;
    f.store.begin_alter("a", &KeyspaceSpec { mode: Some("raft".into()), ..KeyspaceSpec::default() }).await.unwrap();
    f.end(&decisions).await;
    assert_eq!(f.plan(SplitReason::Scale).await, []);
    assert_eq!((f.keyspace().options.groups, f.keyspace().scaling.target), (2, Some(4)));
}

#[tokio::test]
async fn the_largest_keyspace_is_created_and_dropped_in_steps() {
    let mut f = Fixture::new(MAX_GROUPS).await;
    assert_eq!(f.keyspace().options.groups, MAX_INITIAL_GROUPS);
    while f.keyspace().scaling.target.is_some() {
        let decisions = f.plan(SplitReason::Scale).await;
        assert!(!decisions.is_empty());
        f.end(&decisions).await;
    }
    assert_eq!(f.store.configurations().await.unwrap().len(), 1024);

    f.store.create_keyspace("b", small()).await.unwrap();
    let map = f.store.drop_keyspace("a").await.unwrap();
    assert!(f.store.configurations().await.unwrap().keys().eq(map.groups().keys()));
}
