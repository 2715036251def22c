//! Filters information about the cluster by the caller's rights. Keyspaces that the caller may not read are hidden.
//! Nodes are visible to every caller with a read right.

use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::rights::Scope;
use fulcrum_server::auth::Caller;
use fulcrum_types::{GroupId, Right};
use std::collections::BTreeSet;
use tonic::{Request, Status};

/// Returns the caller of a list request. Fails if the caller has no read right in any keyspace.
pub(crate) fn reader_of<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = Caller::of(request)?;
    caller.authorize_listing().map_err(|error| status::error_to_status(&error))?;
    Ok(caller)
}

/// Fails if the caller may not read the keyspace. Call this before any other check, so that the response reveals
/// nothing about the keyspace.
pub(crate) fn require_read(caller: &Caller, keyspace: &str) -> Result<(), Status> {
    caller.authorize(Right::Read, keyspace).map_err(|error| status::error_to_status(&error))
}

/// Removes the groups, keys and failovers of keyspaces that the caller may not read.
pub(crate) fn filter_status(caller: &Caller, map: &ClusterMap, response: &mut v1::StatusResponse) {
    response.groups.retain(|group| caller.can_read(&group.keyspace));
    response.unreadable_keyspaces.retain(|keyspace| caller.can_read(&keyspace.name));
    response.quotas.retain(|keyspace, _| caller.can_read(keyspace));
    response.quota_used_bytes.retain(|keyspace, _| caller.can_read(keyspace));
    response.survival.retain(|keyspace, _| caller.can_read(keyspace));
    response.hot_keys.retain(|hot| caller.can_read(&hot.keyspace));

    // The clients and the load of the routers belong to all tenants.
    if !caller.has_right(Right::Admin, Scope::ALL) {
        response.clients = None;
        response.tls_peers = None;
        response.routers.iter_mut().for_each(|router| router.requests_per_second = None);
    }

    // A group of an unknown keyspace needs the right for all keyspaces.
    let is_visible = |group: u64| {
        let keyspace = map.keyspace_of(GroupId(group));
        caller.can_read(keyspace.map_or(Scope::ALL, |keyspace| &keyspace.name))
    };
    response.failovers.retain(|failover| is_visible(failover.group));

    let Some(placement) = &mut response.placement else {
        return;
    };
    placement.under_replicated.retain(|group| is_visible(*group));
    placement.sharing_machine.retain(|group| is_visible(*group));
    placement.groups_without_room.retain(|group| is_visible(*group));
    placement.splitting.retain(|group| is_visible(*group));
    placement.scales.retain(|scale| caller.can_read(&scale.keyspace));
    placement.moves.retain(|status| caller.can_read(&status.keyspace));
    placement.narrow.retain(|group| is_visible(*group));
    placement.outside_primary_zone.retain(|group| is_visible(*group));
    placement.rebuilds.retain(|rebuild| is_visible(rebuild.group));
}

/// Removes the keyspaces in which the caller has no right at all. A write right is enough to see a keyspace.
pub(crate) fn filter_map(caller: &Caller, map: &mut v1::ClusterMap) {
    map.keyspaces.retain(|keyspace| caller.has_any_right(&keyspace.name));
    let known: BTreeSet<u64> = map.keyspaces.iter().map(|keyspace| keyspace.id).collect();
    map.groups.retain(|group| known.contains(&group.keyspace));
}

/// Returns whether the caller may see a loss certificate. If the keyspace no longer exists, this needs the read right
/// for all keyspaces.
pub(crate) fn may_see_certificate(caller: &Caller, certificate: &v1::failover_report_response::Certificate) -> bool {
    match certificate.keyspace.as_str() {
        "" => caller.can_read(Scope::ALL),
        keyspace => caller.can_read(keyspace),
    }
}
