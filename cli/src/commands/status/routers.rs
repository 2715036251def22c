//! The sections of `fulcrum status` on the routers and their busiest clients.

use super::hot_slots::rough_share;
use super::zone_name;
use crate::render::{Paint, Table, count, span, visible};
use fulcrum_api::wire::ProcessKind;
use fulcrum_client::ClusterStatus;
use std::time::Duration;

/// Table of the routers, beginning with those that are not up.
pub(super) fn table(status: &ClusterStatus, paint: Paint) -> Table {
    let mut table = Table::new(&["router", "host", "zone"]).right(&["requests/s"]).left(&["state"]);

    // A router can reach the metadata store, but no node.
    let registered = status.processes.iter().filter_map(|process| ProcessKind::Router.address_of(process));
    for address in registered.filter(|address| status.routers.iter().all(|router| router.address != *address)) {
        table.row([visible(address.as_bytes()), "?".into(), "?".into(), "-".into(), paint.yellow("no report")]);
    }

    let mut routers = Vec::from_iter(&status.routers);
    routers.sort_by_key(|router| router.silent_ms.is_none());
    for router in routers {
        let state = match router.silent_ms {
            Some(ms) => paint.red(&format!("silent for {}", span(Duration::from_secs(ms / 1000)))),
            None => paint.green("running"),
        };
        table.row([
            visible(router.address.as_bytes()),
            visible(router.host.as_bytes()),
            zone_name(&router.zone),
            router.requests_per_second.map_or("-".to_owned(), count),
            state,
        ]);
    }
    table
}

/// Table of the tokens and addresses with the most requests. Only administrators of the cluster receive them.
pub(super) fn client_table(status: &ClusterStatus) -> Table {
    let mut table = Table::new(&["busiest clients"]).right(&["requests/s", "share"]);
    let Some(clients) = &status.clients else { return table };
    let total = status.routers.iter().filter_map(|router| router.requests_per_second).fold(0, u64::saturating_add);
    for (kind, clients) in [("token", &clients.tokens), ("address", &clients.addresses)] {
        for client in clients {
            let rate = client.requests_per_second;
            table.row([format!("{kind} {}", visible(client.name.as_bytes())), count(rate), rough_share(rate, total)]);
        }
    }
    table
}
