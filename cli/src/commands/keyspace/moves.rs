//! Shows how far a keyspace has moved into its `zones`, and waits for the end of the move.
//!
//! Placement moves the replicas. The status has the progress, because only the nodes know what they have deleted.

use crate::context::{Context, note};
use crate::render::{names, visible};
use fulcrum_client::v1::status_response::placement::Move;
use fulcrum_client::{Admin, ClusterStatus, Error};
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_types::RequestError;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The moves of the keyspaces whose groups the status lists.
pub(in crate::commands) fn listed(status: &ClusterStatus) -> impl Iterator<Item = &Move> {
    let moves = status.placement.iter().flat_map(|placement| &placement.moves);
    moves.filter(|found| status.groups.iter().any(|group| group.keyspace == found.keyspace))
}

/// The move of one keyspace.
pub(in crate::commands) fn find<'a>(status: &'a ClusterStatus, name: &str) -> Option<&'a Move> {
    status.placement.as_ref()?.moves.iter().find(|found| found.keyspace == name)
}

/// Describes the progress, the nodes outside the zones, and the obstacles.
pub(in crate::commands) fn describe(found: &Move) -> String {
    let Move { replicas, replicas_outside, nodes_outside, nodes_down, .. } = found;
    let zones = visible(found.zones.as_bytes());
    let mut parts = Vec::new();
    if *replicas_outside > 0 {
        parts.push(format!("moving to {zones}, {replicas_outside} of {replicas} replicas left"));
    }
    if !nodes_outside.is_empty() {
        let down = if nodes_down.is_empty() { String::new() } else { format!(" (down: {})", names('n', nodes_down)) };
        parts.push(format!("data outside its zones on {}{down}", names('n', nodes_outside)));
    }

    if let Some(shortage) = &found.shortage {
        parts.push(format!("the zones {zones} cannot hold all replicas: {shortage}"));
    } else if let Some(reason) = &found.waiting {
        parts.push(format!("waiting: {reason}"));
    }
    parts.join("; ")
}

/// Like [`describe`], with the name of the keyspace.
pub(in crate::commands) fn line(found: &Move) -> String {
    format!("{}: {}", found.keyspace, describe(found))
}

/// Polls until no live node outside `zones` has data of the keyspace, and prints each change. Ignores outages, because
/// the move continues without this client.
pub(in crate::commands) async fn wait(
    context: &Context,
    admin: &Admin,
    name: &str,
    zones: &ZoneList,
) -> Result<(), Error> {
    let mut printed = String::new();
    loop {
        let status = match admin.status(Some(name)).await {
            Err(dropped @ Error::Request(RequestError::UnknownKeyspace { .. })) => return Err(dropped),
            status => status.unwrap_or_default(),
        };
        let found = find(&status, name);
        if found.is_some_and(|found| found.zones != zones.to_string()) {
            let reason = "another command has changed its zones; see `fulcrum keyspace show`".to_owned();
            return Err(Error::Request(RequestError::Invalid { reason }));
        }

        if let Some(text) = found.map(line).filter(|text| *text != printed) {
            if !context.json() {
                note(&text);
            }
            printed = text;
        }

        // A move also ends if another command has restored the old list.
        if status.placement.is_some()
            && !found.is_some_and(Move::is_running)
            && admin.show_keyspace(name).await.is_ok_and(|keyspace| keyspace.options.zones == *zones)
        {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_names_its_progress_the_nodes_outside_and_its_worst_obstacle() {
        let ended = Move { zones: "us-*".into(), nodes_outside: vec![2], nodes_down: vec![2], ..Move::default() };
        assert_eq!(describe(&ended), "data outside its zones on n2 (down: n2)");
        assert!(!ended.is_running());

        let waiting = Move { replicas: 6, replicas_outside: 4, nodes_down: vec![], waiting: Some("x".into()), ..ended };
        assert_eq!(
            describe(&waiting),
            "moving to us-*, 4 of 6 replicas left; data outside its zones on n2; waiting: x"
        );
        let short = Move { shortage: Some("y".into()), ..waiting };
        assert!(describe(&short).ends_with("on n2; the zones us-* cannot hold all replicas: y"));
    }
}
