//! Gives the lab the keyspaces and the placement that its scenarios describe, at the start and before each scenario.
//! "Heal everything" restores only the placement.
//!
//! Every command works on the lab's cluster, so a user may have changed both. The setup never deletes a key.

use crate::lab::{CHECK_EVERY, KEYSPACES, Lab, LabError, spec};
use crate::local_cluster::Zone;
use fulcrum_api::wire::types::millis;
use fulcrum_client::{Admin, Client, Config, KeyspaceSpec, PlacementChange};
use fulcrum_cluster::{ClusterMap, KeyspaceOptions};
use fulcrum_placement::PlacementTimeouts;
use fulcrum_types::{Mode, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time limit for one request, and for all changes to finish. Refilling an empty zone takes about 20 s.
const SET_UP_WITHIN: Duration = Duration::from_secs(120);

impl Lab {
    /// Cancels all drains, and gives the [`KEYSPACES`] their initial options and one replica per zone. Creates those
    /// that are missing. Returns when all groups are healthy.
    pub(crate) async fn set_up(&self) -> Result<(), LabError> {
        let admin = self.setup_admin().await?;
        for node in admin.status(None).await?.nodes {
            if node.draining {
                admin.abort_drain(NodeId(node.id)).await?;
            }
        }
        for (name, mode) in KEYSPACES {
            set_up_keyspace(&admin, name, mode, self.inner.groups).await?;
        }

        let rebuild_after_ms = Some(millis(PlacementTimeouts::default().rebuild_after));
        admin.placement(PlacementChange { rebuild_after_ms, ..PlacementChange::default() }).await?;
        self.balance_while(&admin, unfinished_keyspace).await
    }

    /// Returns the replicas of the [`KEYSPACES`] to the zones from which rebuilds have taken them. Unlike
    /// [`Self::set_up`], it keeps the user's drains and options.
    pub(crate) async fn spread_replicas(&self) -> Result<(), LabError> {
        let admin = self.setup_admin().await?;
        let nodes = admin.status(None).await?.nodes;
        let usable = Vec::from_iter(nodes.iter().filter(|node| !node.draining).map(|node| NodeId(node.id)));
        self.balance_while(&admin, |map| keyspace_to_spread(map, &usable)).await
    }

    async fn setup_admin(&self) -> Result<Admin, LabError> {
        let config = Config::new(self.router_address().to_string()).deadline(SET_UP_WITHIN);
        Ok(Client::connect(config).await?.admin())
    }

    /// Balances for as long as `unfinished` names a keyspace, and then turns balancing off. Returns when all groups are
    /// healthy.
    async fn balance_while(
        &self,
        admin: &Admin,
        unfinished: impl Fn(&ClusterMap) -> Option<&'static str>,
    ) -> Result<(), LabError> {
        if unfinished(&*self.map().await?).is_some() {
            // Only balancing returns replicas to a zone.
            let eager = PlacementChange {
                rebalance_interval_ms: Some(1000),
                rebalance_after_ms: Some(1000),
                failover_cooldown_ms: Some(0),
                ..PlacementChange::default()
            };
            admin.placement(eager).await?;
        }
        let finished = self.until_finished(&unfinished).await;
        admin.placement(without_balancing()).await?;
        finished?;

        // Balancing can have begun one more relocation.
        self.until_finished(&unfinished).await?;
        self.settle().await.map(drop)
    }

    async fn until_finished(&self, unfinished: impl Fn(&ClusterMap) -> Option<&'static str>) -> Result<(), LabError> {
        let until = Instant::now() + SET_UP_WITHIN;
        while let Some(name) = unfinished(&*self.map().await?) {
            if Instant::now() >= until {
                return Err(LabError(format!("'{name}' is still changing; see `fulcrum status`, and try again")));
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }
}

/// Creates a keyspace, or starts to change its options back.
async fn set_up_keyspace(admin: &Admin, name: &str, mode: Mode, groups: u32) -> Result<(), LabError> {
    let wanted = spec(mode, groups).resolve().map_err(|error| LabError(error.to_string()))?;
    let found = match admin.show_keyspace(name).await {
        Ok(found) => found,
        Err(_) => admin.ensure_keyspace(name, spec(mode, groups)).await?,
    };
    let found = found.becoming.unwrap_or(found.options);

    let fixed =
        |of: &KeyspaceOptions| (of.fsync, of.delimiter, of.timing, of.conflicts, of.write_quorum, of.read_quorum);
    if fixed(&found) != fixed(&wanted) {
        return Err(LabError(format!("'{name}' was created with other options than the lab needs; drop it first")));
    }
    if changeable(&found) != changeable(&wanted) {
        admin.alter_keyspace(name, changeable(&wanted)).await?;
    }
    Ok(())
}

/// The options that affect a scenario and that `fulcrum keyspace alter` can change.
fn changeable(options: &KeyspaceOptions) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(options.mode.to_string()),
        replication_factor: Some(options.replication_factor),
        default_level: Some(options.default_level.to_string()),
        min_in_sync: Some(options.min_in_sync),
        wait_after_restart: Some(options.wait_after_restart),
        primary_zone: Some(options.primary_zone.clone().unwrap_or_default()),
        ..KeyspaceSpec::default()
    }
}

/// One of the [`KEYSPACES`] that is changing, or that has a group without exactly one replica in each zone.
fn unfinished_keyspace(map: &ClusterMap) -> Option<&'static str> {
    let is_spread = |group| {
        let mut zones: Vec<Zone> = map.replicas(group).iter().copied().map(Zone::of).collect();
        zones.sort();
        zones == Zone::ALL
    };
    KEYSPACES.map(|(name, _)| name).into_iter().find(|name| {
        map.keyspace_by_name(name).is_none_or(|keyspace| {
            let is_changing = keyspace.alteration.becoming.is_some() || keyspace.scaling.target.is_some();
            is_changing || !map.groups_of(keyspace.id).all(is_spread)
        })
    })
}

/// One of the [`KEYSPACES`] with a group that is replacing a replica, or that could cover more zones on `usable` nodes.
fn keyspace_to_spread(map: &ClusterMap, usable: &[NodeId]) -> Option<&'static str> {
    let count_zones = |nodes: &[NodeId]| BTreeSet::from_iter(nodes.iter().copied().map(Zone::of)).len();
    let is_spread = |group, wanted: usize| {
        let allowed = Vec::from_iter(usable.iter().copied().filter(|node| map.allows_replica(group, *node)));
        let replicas = map.replicas(group);
        replicas.len() <= wanted && count_zones(replicas) >= count_zones(&allowed).min(wanted)
    };
    KEYSPACES.map(|(name, _)| name).into_iter().find(|name| {
        map.keyspace_by_name(name).is_some_and(|keyspace| {
            let wanted = keyspace.options.replication_factor as usize;
            !map.groups_of(keyspace.id).all(|group| is_spread(group, wanted))
        })
    })
}

/// Turns balancing off. A primary that moves for balancing would look like an effect of a fault.
fn without_balancing() -> PlacementChange {
    let defaults = PlacementTimeouts::default();
    PlacementChange {
        rebalance_interval_ms: Some(0),
        rebalance_after_ms: Some(millis(defaults.rebalance_after)),
        failover_cooldown_ms: Some(millis(defaults.failover_cooldown)),
        ..PlacementChange::default()
    }
}
