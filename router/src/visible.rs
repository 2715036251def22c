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
pub(crate) fn looking<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = Caller::of(request)?;
    let may = caller.may_look();
    may.map_err(|error| status::error_to_status(&error))?;
    Ok(caller)
}

/// Fails if the caller may not read the keyspace. Call this before any other check, so that the response reveals
/// nothing about the keyspace.
pub(crate) fn sees(caller: &Caller, keyspace: &str) -> Result<(), Status> {
    let may = caller.may(Right::Read, keyspace);
    may.map_err(|error| status::error_to_status(&error))
}

/// Removes the groups and failovers of keyspaces that the caller may not read.
pub(crate) fn status(caller: &Caller, map: &ClusterMap, response: &mut v1::StatusResponse) {
    response.groups.retain(|group| caller.sees(&group.keyspace));
    response.unreadable_keyspaces.retain(|one| caller.sees(&one.name));
    let seen = |group: u64| {
        let keyspace = map.groups().get(&GroupId(group)).map(|group| group.keyspace);
        let keyspace = keyspace.and_then(|keyspace| map.keyspace(keyspace));
        caller.sees(keyspace.map_or(Scope::ALL, |keyspace| &keyspace.name))
    };
    response.failovers.retain(|failover| seen(failover.group));
    let Some(placement) = &mut response.placement else {
        return;
    };
    placement.under_replicated.retain(|group| seen(*group));
    placement.sharing_machine.retain(|group| seen(*group));
    placement.narrow.retain(|group| seen(*group));
    placement.rebuilds.retain(|rebuild| seen(rebuild.group));
}

/// Removes the keyspaces in which the caller has no right at all. A write right is enough to see a keyspace.
pub(crate) fn map(caller: &Caller, map: &mut v1::ClusterMap) {
    map.keyspaces.retain(|keyspace| caller.knows(&keyspace.name));
    let known: BTreeSet<u64> = map.keyspaces.iter().map(|keyspace| keyspace.id).collect();
    map.groups.retain(|group| known.contains(&group.keyspace));
}

/// Returns whether the caller may see a loss certificate. If the keyspace no longer exists, this needs the read right
/// for all keyspaces.
pub(crate) fn certificate(caller: &Caller, certificate: &v1::failover_report_response::Certificate) -> bool {
    match certificate.keyspace.as_str() {
        "" => caller.sees(Scope::ALL),
        keyspace => caller.sees(keyspace),
    }
}
