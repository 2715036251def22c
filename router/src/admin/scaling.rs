//! Starts and cancels scales, and reports their progress from the cluster map and the reports of the shard-nodes.
//!
//! A *scale* changes the number of a keyspace's groups by a series of *moves*. Each move copies the keys of some slots
//! from a source group, switches these slots to the destination in batches, and deletes the old keys. The cluster map
//! has the plan. Only the move's *driver*, on a node of the source, knows how far the copy is.

use super::cluster_status::NodeAnswers;
use super::{AdminService, in_time, invalid, store_error};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::list_moves_response::{Move, Pauses, Report};
use fulcrum_api::wire::v1::status_response::Group;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::keyspace::{PlannedMove, Scale};
use fulcrum_server::routing::RoutingView;
use fulcrum_types::{GroupId, NodeId, SlotMove, Traffic};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;

/// Time limit for a node's report. A scale works without it, so a node that is away must not use up the deadline.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Estimated shares of the copy and of the batches in the time of a move. The rest is for deleting the old keys.
const COPY_SHARE: f64 = 0.6;
const SWITCH_SHARE: f64 = 0.2;
/// Share of the work that must be done before the remaining time can be estimated.
const ESTIMATE_FROM: f64 = 0.01;

impl AdminService {
    /// Starts or cancels a scale.
    pub(super) async fn scale(
        &self,
        request: &v1::ScaleKeyspaceRequest,
        until: Instant,
    ) -> Result<v1::Keyspace, Status> {
        let v1::ScaleKeyspaceRequest { name, groups, cancel } = request;
        if *cancel && *groups != 0 {
            return Err(invalid("`cancel` and `groups` exclude each other; nothing was changed"));
        }

        let change = async {
            if *cancel {
                return self.store.cancel_scale(name).await;
            }
            // The plan takes the traffic into account when it chooses the slots to move.
            let (traffic, survey) = tokio::join!(self.traffic_of(name), self.survey_before(until));
            let now_ms = self.clock.now().wall_ms;
            self.store.begin_scale(name, *groups, traffic, now_ms, &survey?).await
        };
        let changed = in_time(until, change).await?.map_err(store_error)?;
        self.changed_keyspace(&changed, name, until).await
    }

    /// Asks the nodes that hold groups of these keyspaces for their status.
    async fn ask_nodes(&self, view: &RoutingView, keyspaces: &[&Keyspace]) -> NodeAnswers {
        let groups = keyspaces.iter().flat_map(|keyspace| view.map.groups_of(keyspace.id));
        let nodes: BTreeSet<NodeId> = groups.flat_map(|group| view.map.replicas(group)).copied().collect();
        self.node_statuses(view, &nodes, REPORT_TIMEOUT).await
    }

    /// Asks these nodes for their status, all at once.
    pub(super) async fn node_statuses(
        &self,
        view: &RoutingView,
        nodes: &BTreeSet<NodeId>,
        time_limit: Duration,
    ) -> NodeAnswers {
        let asked = nodes.iter().copied().map(|node| async move {
            let answer = timeout(time_limit, self.node_status(view, node)).await;
            (node, answer.unwrap_or_else(|elapsed| Err(elapsed.to_string())))
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Returns the traffic of a keyspace, with the hot slots of each of its groups.
    async fn traffic_of(&self, name: &str) -> Traffic {
        let mut traffic_sum = Traffic::default();
        let Ok((view, keyspace)) = self.keyspace(name) else {
            return traffic_sum;
        };

        let answers = self.ask_nodes(&view, &[&keyspace]).await;
        for group in view.map.groups_of(keyspace.id) {
            let traffic = Traffic::sum(&reports_of(&answers, group).map(Group::traffic).collect::<Vec<_>>());
            traffic_sum.total = traffic_sum.total + traffic.total;
            traffic_sum.hot_slots.extend(traffic.hot_slots);
        }
        traffic_sum
    }

    /// Reports the last scale of each keyspace whose name is `wanted`.
    pub(super) async fn scales(&self, wanted: impl Fn(&str) -> bool) -> Vec<Report> {
        let view = self.dispatch.table.view();
        let keyspaces = view.map.keyspaces().values().map(AsRef::as_ref);
        let is_listed = |keyspace: &&Keyspace| keyspace.scaling.scale.is_some() && wanted(&keyspace.name);
        let keyspaces: Vec<&Keyspace> = keyspaces.filter(is_listed).collect();

        let answers = self.ask_nodes(&view, &keyspaces).await;
        let now_ms = self.clock.now().wall_ms;
        let reports = keyspaces.iter().map(|keyspace| report(&view, keyspace, &answers, now_ms));
        reports.flatten().collect()
    }
}

/// Reports the scales in progress.
pub(crate) fn running_scales(view: &RoutingView, answers: &NodeAnswers, now_ms: u64) -> Vec<Report> {
    let scaling = view.map.keyspaces().values().filter(|keyspace| keyspace.scaling.current.is_some());
    scaling.filter_map(|keyspace| report(view, keyspace, answers, now_ms)).collect()
}

/// Returns what each node reports about `group`.
fn reports_of(answers: &NodeAnswers, group: GroupId) -> impl Iterator<Item = &Group> {
    let reports = answers.values().flatten().flat_map(|status| &status.groups);
    reports.filter(move |report| report.id == group.0)
}

/// Reports the last scale of a keyspace. `None` if it has none or was dropped.
fn report(view: &RoutingView, keyspace: &Keyspace, answers: &NodeAnswers, now_ms: u64) -> Option<Report> {
    let scale = keyspace.scaling.scale.as_ref()?;
    if keyspace.dropping {
        return None;
    }

    // Each node that has driven a move of this scale reports its share of the work.
    let node_reports = answers.values().flatten().flat_map(|status| &status.scales);
    let node_reports = node_reports
        .filter(|node_report| (node_report.keyspace, node_report.first_move) == (keyspace.id.0, scale.first_move.0));
    let mut report = Report {
        keyspace: keyspace.name.clone(),
        scale: Some(scale.into()),
        moves: scale.moves.iter().map(queued_move).collect(),
        done: 1.0,
        time_left_ms: None,
        keys: node_reports.clone().map(|node_report| node_report.keys).sum(),
        bytes: node_reports.clone().map(|node_report| node_report.bytes).sum(),
        pauses: Some(pauses(node_reports.flat_map(|node_report| &node_report.pauses_us).copied().collect())),
    };

    // The first of the remaining moves is in progress.
    if let (Some(record), Some(current)) = (&keyspace.scaling.current, report.moves.first_mut()) {
        let copied = describe_current(current, record, view, keyspace, answers);
        report.done = share_done(scale, current, copied);
        // Extrapolate from the time so far. That is meaningless while the move waits, or after a cancellation.
        if report.done >= ESTIMATE_FROM && current.waiting.is_none() && !scale.cancelled {
            let elapsed_ms = now_ms.saturating_sub(scale.started_ms) as f64;
            report.time_left_ms = Some((elapsed_ms * (1.0 - report.done) / report.done) as u64);
        }
    }
    Some(report)
}

/// Describes a move that has not started.
fn queued_move(planned: &PlannedMove) -> Move {
    Move {
        from: planned.from.0,
        to: planned.to.0,
        slots: planned.slots.len() as u32,
        phase: "queued".to_owned(),
        ..Move::default()
    }
}

/// Adds the state of the move in progress to `current`. Returns the share of the source's keys that the copy has read.
fn describe_current(
    current: &mut Move,
    record: &SlotMove,
    view: &RoutingView,
    keyspace: &Keyspace,
    answers: &NodeAnswers,
) -> f64 {
    current.id = Some(record.id.0);
    current.slots_moved = current.slots.saturating_sub(record.remaining.len() as u32);
    "starting".clone_into(&mut current.phase);

    // Only the driver knows the progress. Without its report, explain what the move waits for.
    let Some((node, Ok(status))) = view.driver_of(keyspace).and_then(|node| answers.get_key_value(&node)) else {
        current.waiting = Some(if keyspace.is_leaderless() {
            format!("the first replica of the source {} does not respond", record.from)
        } else {
            format!("the source {} has no primary that responds", record.from)
        });
        current.waiting_ms = driver_silence_ms(view, keyspace, record.from, answers);
        return 0.0;
    };
    let node_report = status.scales.iter().find(|node_report| node_report.keyspace == keyspace.id.0);
    let driver = node_report.and_then(|node_report| node_report.driver.as_ref());
    let Some(driver) = driver.filter(|driver| driver.move_id == record.id.0) else {
        current.waiting =
            Some(format!("{node} has not started the driver; it needs the current map and the metadata store"));
        return 0.0;
    };

    current.driver = Some(node.0);
    current.phase.clone_from(&driver.phase);
    current.waiting.clone_from(&driver.waiting);
    current.waiting_ms = driver.waiting_ms;
    let keys = reports_of(answers, record.from).map(|report| report.data().keys).max();
    (driver.examined as f64 / keys.unwrap_or(0).max(1) as f64).min(1.0)
}

/// For how long the replicas of the source have not heard from the node that must drive the move.
fn driver_silence_ms(view: &RoutingView, keyspace: &Keyspace, source: GroupId, answers: &NodeAnswers) -> Option<u64> {
    let replicas = reports_of(answers, source).flat_map(|report| &report.replicas);
    if !keyspace.is_leaderless() {
        return replicas.filter_map(|replica| Some(replica.staleness_us? / 1000)).min();
    }
    let driver = view.driver_of(keyspace)?;
    replicas.filter(|peer| peer.node == driver.0 && !peer.reachable).map(|peer| peer.silent_ms).min()
}

/// Estimates the share of a scale's work that is done. Each move counts in proportion to its slots.
fn share_done(scale: &Scale, current: &Move, copied: f64) -> f64 {
    // Slots switch only after the copy is complete.
    let copied = if current.slots_moved > 0 { 1.0 } else { copied };
    let of_earlier_moves = f64::from(scale.slots_moved.saturating_sub(current.slots_moved));
    let of_current = COPY_SHARE * copied * f64::from(current.slots) + SWITCH_SHARE * f64::from(current.slots_moved);
    (of_earlier_moves + of_current) / f64::from(scale.slots.max(1))
}

/// Summarises for how long the batches of a scale have paused their slots.
fn pauses(mut micros: Vec<u64>) -> Pauses {
    micros.sort_unstable();
    let percentile = |percent: usize| {
        let rank = (micros.len() * percent).div_ceil(100);
        micros.get(rank.saturating_sub(1)).copied().unwrap_or(0)
    };
    Pauses { count: micros.len() as u64, p50_us: percentile(50), p99_us: percentile(99), max_us: percentile(100) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::internal::{NodeStatusResponse, node_status_response as node};
    use fulcrum_cluster::map::ScaleRequest;
    use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
    use fulcrum_server::routing::Primary;
    use fulcrum_types::{Epoch, Mode};
    use std::sync::Arc;
    use v1::status_response::Replica;

    #[test]
    fn a_report_merges_the_nodes_and_estimates_the_time_from_the_copy() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        let mut options = KeyspaceOptions::of(Mode::Sync, 1);
        options.groups = 1;
        let id = map.add_keyspace("a", options).unwrap();
        let request = ScaleRequest { groups: 2, ..ScaleRequest::default() };
        map.begin_scale(id, &request).unwrap();
        let (node, epoch) = (NodeId(1), Epoch(1));
        let view = RoutingView::with_primaries(Arc::new(map), [(GroupId(1), Primary { node, epoch })]);
        let replica = Replica { reachable: true, keys: 1000, staleness_us: Some(8_000_000), ..Replica::default() };
        let status = |first_move, pauses_us: &[u64]| NodeStatusResponse {
            groups: vec![Group { id: 1, replicas: vec![replica.clone()], ..Group::default() }],
            scales: vec![node::Scale {
                keyspace: id.0,
                first_move,
                keys: 250,
                bytes: 9,
                pauses_us: pauses_us.to_vec(),
                driver: Some(node::Driver { move_id: 1, examined: 500, ..node::Driver::default() }),
            }],
            ..Default::default()
        };
        let reports = [status(1, &[30, 10]), status(1, &[20]), status(7, &[99])];
        let mut answers: NodeAnswers = (1..).map(NodeId).zip(reports.map(Ok)).collect();
        let keyspace = view.map.keyspace(id).unwrap();

        let shown = report(&view, keyspace, &answers, 3000).unwrap();
        let Pauses { count, p50_us, max_us, .. } = shown.pauses.unwrap();
        assert_eq!((shown.keys, count, p50_us, max_us), (500, 3, 20, 30));
        assert!(shown.time_left_ms.unwrap().abs_diff(7000) <= 1, "{shown:?}");

        answers.insert(node, Err("refused".into()));
        let shown = report(&view, keyspace, &answers, 3000).unwrap();
        assert!(shown.moves[0].waiting().contains("g1 has no primary") && shown.time_left_ms.is_none());
        assert_eq!(shown.moves[0].waiting_ms, Some(8_000));
    }
}
