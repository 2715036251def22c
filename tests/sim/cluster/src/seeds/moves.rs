//! Changes the option `zones`, and checks every change of replicas in the metadata store against it.
//!
//! The checker uses no rule of placement. Node n is in the zone zn, and the lists have no prefixes.

use crate::site::{Site, ms};
use fulcrum_api::task;
use fulcrum_client::{Admin, KeyspaceSpec, NodeId};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_metadata::ClusterStore;
use fulcrum_placement::ClusterState;
use fulcrum_sim_hosts::elapsed;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Placement changes a group at most every 200 ms, so the checker sees each change by itself.
const READ_EVERY: Duration = ms(100);
/// A move must end within this time after the last fault. A probation can take 2 minutes of it.
const ENDS_WITHIN: Duration = ms(240_000);

/// The operator that moves all keyspaces, and the checker.
pub struct Moves {
    admin: Admin,
    /// They may fail, because etcd can be down, and a drain can lack nodes.
    commands: Vec<JoinHandle<()>>,
    stop: CancellationToken,
    checker: JoinHandle<[Check; 2]>,
}

impl Moves {
    /// `first_list` is the list with which the keyspaces were created.
    pub fn watch(site: &Site, first_list: &'static str) -> Self {
        let stop = CancellationToken::new();
        let metadata = Arc::new(site.cluster.metadata().clone());
        let cluster_id = site.cluster.store().cluster_id().clone();
        let stopped = stop.clone();
        let checker = task::spawn(async move {
            check(ClusterStore::open(metadata, cluster_id).await.unwrap(), first_list, stopped).await
        });
        Self { admin: site.observer.admin(), commands: Vec::new(), stop, checker }
    }

    pub fn set_zones(&mut self, zones: &str) {
        let admin = self.admin.clone();
        let spec = KeyspaceSpec { zones: Some(zones.to_owned()), ..KeyspaceSpec::default() };
        self.commands.push(task::spawn(async move {
            for keyspace in admin.list_keyspaces().await.unwrap_or_default() {
                let _ = admin.alter_keyspace(&keyspace.name, spec.clone()).await;
            }
        }));
    }

    pub fn set_drained(&mut self, node: NodeId, drains: bool) {
        let admin = self.admin.clone();
        self.commands.push(task::spawn(async move {
            let _ = if drains { admin.drain_node(node).await } else { admin.abort_drain(node).await };
        }));
    }

    /// Waits until no node outside the lists has data. No fault may be present.
    pub async fn judge(self) -> Vec<Check> {
        task::try_join_all(self.commands).await.unwrap();
        task::try_join_all((1..=6).map(|node| self.admin.abort_drain(NodeId(node)))).await.unwrap();

        let deadline = elapsed() + ENDS_WITHIN;
        let mut ends = Check::new("seeds in which the checker watched a list of zones, whose moves end", 1, "seeds");
        loop {
            let placement = self.admin.status(None).await.unwrap().placement.unwrap();
            if placement.moves.is_empty() && placement.rebuilds.is_empty() {
                break;
            }
            if elapsed() > deadline {
                ends.add_violation(format!("{placement:?}"));
                break;
            }
            sleep(ms(1_000)).await;
        }

        self.stop.cancel();
        self.checker.await.unwrap().into_iter().chain([ends]).collect()
    }
}

async fn check(store: ClusterStore, first_list: &str, stop: CancellationToken) -> [Check; 2] {
    let mut additions = Check::new("no replica is added outside the list of zones", 0, "replicas");
    let mut removals = Check::new("no removal leaves a group fewer members than replicas", 0, "removals");
    let mut before = ClusterState::default();
    while !stop.is_cancelled() {
        sleep(READ_EVERY).await;
        let Ok(view) = store.placement_view().await else { continue };
        for (id, group) in &view.cluster_state.groups {
            let old = before.groups.get(id);
            let describe = |node| format!("{node} in {id} at {:?}: {old:?} became {group:?}", elapsed());

            // The list can have changed between the two readings. A child was placed by the list of its parent.
            let origin = old.or_else(|| before.groups.get(&group.parent?));
            // An outage of etcd can delay the first reading until after a change of the list.
            let unread_list = if before.groups.is_empty() { first_list } else { "" };
            let earlier_list = origin.map_or_else(|| unread_list.to_owned(), |origin| origin.zones.to_string());
            for node in group.placed.iter().filter(|node| old.is_none_or(|old| !old.placed.contains(node))) {
                let is_listed = lists(&group.zones.to_string(), *node) || lists(&earlier_list, *node);
                additions.note(if is_listed { Ok(()) } else { Err(describe(*node)) });
            }

            // A fault can have evicted a member just after the removal.
            let Some(old) = old.map(|old| &old.configuration) else { continue };
            let new = &group.configuration;
            let members = new.replicas.iter().filter(|node| old.is_in_sync(**node) || new.is_in_sync(**node)).count();
            for node in old.replicas.iter().filter(|node| old.is_in_sync(**node) && !new.replicas.contains(node)) {
                removals.note(if members >= group.wanted { Ok(()) } else { Err(describe(*node)) });
            }
        }
        before = view.cluster_state;
    }
    [additions, removals]
}

fn lists(zones: &str, node: NodeId) -> bool {
    zones.split(',').any(|zone| zone == format!("z{}", node.0))
}
