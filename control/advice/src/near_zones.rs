//! The lists for the option `zones` that would keep a keyspace near its clients.

use crate::observations::{Layout, Observations};
use crate::survival::planned_zones;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_cluster::keyspace::ZoneList;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Zones are near each other within this round trip. That includes the zones of one region.
const NEAR_MS: f64 = 10.0;

/// The move of a keyspace into a list of near zones.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Move {
    /// The new value of the option `zones`.
    pub zones: ZoneList,
    /// Whether all groups now survive the loss of all these zones at once. After the move, none does.
    pub is_outage_survived_now: bool,
}

impl Observations {
    /// The zones around each router with traffic, unless they already have all replicas.
    pub(crate) fn near_lists(&self) -> BTreeSet<ZoneList> {
        let mut lists = BTreeSet::new();
        for clients in self.clients.values().filter(|clients| !clients.demand.is_empty()) {
            let nearest = clients.round_trips_ms.iter().min_by(|one, other| one.1.total_cmp(other.1));
            let Some((centre, _)) = nearest else { continue };
            let is_near =
                |zone: &&String| *zone == centre || self.round_trip(centre, zone).is_some_and(|ms| ms <= NEAR_MS);
            let near = Vec::from_iter(self.disks.keys().filter(is_near).map(String::as_str));
            lists.extend(near.join(",").parse::<ZoneList>());
        }
        lists.retain(|list| self.has_replicas_outside(list));
        lists
    }

    /// Whether the keyspace has replicas in zones that the list does not allow.
    #[must_use]
    pub fn has_replicas_outside(&self, list: &ZoneList) -> bool {
        self.layouts.keys().flat_map(|layout| &layout.0).any(|zone| !list.allows(Some(zone)))
    }

    /// The layout of all groups after a move to the zones in `options`. `None` if these have too few machines.
    pub(crate) fn layout_after_move(&self, options: &KeyspaceOptions) -> Option<Layout> {
        planned_zones(self.nodes.clone(), options)?.into_iter().collect::<Option<_>>().map(Layout)
    }
}
