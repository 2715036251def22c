//! Gives the lab the keyspaces and the placement that its scenarios describe, at the start and before each scenario.
//!
//! Every command works on the lab's cluster, so a user may have changed both. The setup never deletes a key.

use crate::lab::{CHECK_EVERY, KEYSPACES, Lab, LabError, spec};
use crate::local_cluster::Zone;
use fulcrum_client::{Admin, Client, Config, KeyspaceSpec, PlacementChange};
use fulcrum_cluster::placement::PlacementTimeouts;
use fulcrum_cluster::{ClusterMap, KeyspaceOptions};
use fulcrum_types::{Mode, NodeId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time limit for one request, and for all changes to finish. Refilling an empty zone takes about 20 s.
const SET_UP_WITHIN: Duration = Duration::from_secs(120);

impl Lab {
    /// Cancels all drains, and gives the [`KEYSPACES`] their initial options and one replica per zone. Creates those
    /// that are missing. Returns when all groups are healthy.
    pub(crate) async fn set_up(&self) -> Result<(), LabError> {
        let admin = Client::connect(Config::new(self.router_address().to_string()).deadline(SET_UP_WITHIN));
        let admin = admin.await?.admin();
        for node in admin.status(None).await?.nodes {
            if node.draining {
                admin.abort_drain(NodeId(node.id)).await?;
            }
        }
        for (name, mode) in KEYSPACES {
            set_up_keyspace(&admin, name, mode, self.inner.groups).await?;
        }

        if unfinished_keyspace(&*self.map().await?).is_some() {
            // Only balancing returns replicas to a zone.
            let eager = PlacementChange {
                rebalance_interval_ms: Some(1000),
                rebalance_after_ms: Some(1000),
                failover_cooldown_ms: Some(0),
                ..PlacementChange::default()
            };
            admin.placement(eager).await?;
        }
        let finished = self.until_finished().await;
        admin.placement(without_balancing()).await?;
        finished?;

        // Balancing can have begun one more relocation.
        self.until_finished().await?;
        self.settle().await.map(drop)
    }

    async fn until_finished(&self) -> Result<(), LabError> {
        let until = Instant::now() + SET_UP_WITHIN;
        while let Some(name) = unfinished_keyspace(&*self.map().await?) {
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
    let found = admin.ensure_keyspace(name, spec(mode, groups)).await?;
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

/// The default timeouts, with balancing off. A primary that moves for balancing would look like an effect of a fault.
fn without_balancing() -> PlacementChange {
    let defaults = PlacementTimeouts::default();
    let ms = |time: Duration| u64::try_from(time.as_millis()).ok();
    PlacementChange {
        rebalance_interval_ms: Some(0),
        rebalance_after_ms: ms(defaults.rebalance_after),
        failover_cooldown_ms: ms(defaults.failover_cooldown),
        rebuild_after_ms: ms(defaults.rebuild_after),
        ..PlacementChange::default()
    }
}
