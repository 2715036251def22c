//! Samples of requests with their calls to groups, and the paths that a report derives from them.

use foldhash::HashMap;
use fulcrum_advice::{Access, Call, Layout, Path};
use fulcrum_routing::{RequestKind, RoutedRequest, RoutingView};
use fulcrum_types::{GroupId, KeyspaceId, Level, Mode, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Calls that run in parallel.
pub(crate) type Round = Vec<(GroupId, Access)>;

/// One successful request of a client.
#[derive(Clone)]
pub(crate) struct Sample {
    pub(crate) rounds: Vec<Round>,
    /// See [`Path::keys`].
    pub(crate) keys: u32,
    /// `None` if the latency is that of another level.
    pub(crate) took: Option<Duration>,
}

/// Returns the group of a request, and what the request needs from it.
pub(crate) fn call_of(request: &RoutedRequest) -> (GroupId, Access) {
    match access_of(request.kind, request.keyspace.options.mode) {
        Access::Linearizable if request.may_be_local => (request.group, Access::Local),
        access => (request.group, access),
    }
}

/// Returns what a request needs from its group, unless it can be a local read.
pub(crate) fn access_of(kind: RequestKind, mode: Mode) -> Access {
    let needs_primary = matches!(kind, RequestKind::ReadAtPrimary(_)) && mode.is_ordered();
    match kind.read_level() {
        None => Access::Write,
        Some(Level::Linearizable) => Access::Linearizable,
        Some(Level::Bounded(_)) => Access::Bounded,
        Some(Level::Session) if needs_primary => Access::NewSession,
        Some(Level::Session) => Access::Session,
        Some(Level::Eventual | Level::Snapshot) => Access::Eventual,
    }
}

/// Returns the zones of a group's replicas. `None` if the group does not exist.
pub(crate) fn layout_of(view: &RoutingView, group: GroupId) -> Option<Layout> {
    let mut replicas = view.map.replicas(group).to_vec();
    let primary = view.primary(group).map(|primary| primary.node);
    replicas.sort_by_key(|node| Some(*node) != primary);
    // A group has a further replica while one of them moves.
    replicas.truncate(view.map.keyspace_of(group)?.options.replication_factor as usize);

    let zone_of = |node: &NodeId| view.map.zone(*node).unwrap_or_default().to_owned();
    let mut zones: Vec<_> = replicas.iter().map(zone_of).collect();
    // The order of the backups would only multiply the layouts.
    zones.get_mut(1..)?.sort();
    Some(Layout(zones))
}

/// Replaces the groups in the samples of one keyspace by their layouts.
pub(super) struct PathBuilder<'a> {
    view: &'a RoutingView,
    keyspace: KeyspaceId,
    /// The setting of this router.
    local_reads: bool,
    layouts: HashMap<GroupId, Option<Layout>>,
}

impl<'a> PathBuilder<'a> {
    pub(super) fn new(view: &'a RoutingView, keyspace: KeyspaceId, local_reads: bool) -> Self {
        Self { view, keyspace, local_reads, layouts: HashMap::default() }
    }

    pub(super) fn path(&mut self, sample: &Sample) -> Path {
        let mut rounds = BTreeMap::new();
        for round in &sample.rounds {
            *rounds.entry(self.calls(round)).or_default() += 1;
        }
        Path { rounds: rounds.into_iter().collect(), keys: sample.keys }
    }

    /// The distinct calls of a round. It clones only their layouts, because a scan can call 1,024 groups.
    fn calls(&mut self, round: &Round) -> BTreeSet<Call> {
        for (group, _) in round {
            self.layouts.entry(*group).or_insert_with(|| layout_of(self.view, *group));
        }

        let mut distinct = BTreeSet::new();
        for (group, access) in round {
            if let Some((layout, owner)) = self.layouts[group].as_ref().zip(self.view.map.keyspace_of(*group)) {
                let access = if *access == Access::Local && !self.local_reads { Access::Linearizable } else { *access };
                distinct.insert((access, layout, (owner.id != self.keyspace).then_some(owner.id)));
            }
        }
        let calls = distinct.into_iter();
        calls.map(|(access, layout, other_keyspace)| Call { access, layout: layout.clone(), other_keyspace }).collect()
    }
}
