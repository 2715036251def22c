//! Runs one scale, records when its slots change their owner, and kills primaries meanwhile.

use crate::cluster::processes::Processes;
use anyhow::{Context, Result, bail, ensure};
use fulcrum_api::wire::v1;
use fulcrum_client::{GroupStatus, NodeId, ScaleReport};
use fulcrum_cluster::SlotTable;
use fulcrum_test_support::cluster::Member;
use fulcrum_types::{GroupId, SLOTS, Slot, SlotSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Streaming;

const POLL_EVERY: Duration = Duration::from_millis(100);
const PRINT_EVERY: Duration = Duration::from_secs(5);

/// What to scale, and how.
#[derive(Clone, Copy)]
pub(super) struct ScaleRequest {
    pub(super) keyspace: &'static str,
    pub(super) groups: u32,
    pub(super) kill_every: Option<Duration>,
    /// The scale fails if it takes longer.
    pub(super) time_limit: Duration,
}

/// A completed scale.
pub(super) struct Scaled {
    pub(super) begun: Instant,
    /// The last moment at which the first move had certainly not begun to copy.
    pub(super) prepared: Instant,
    pub(super) ended: Instant,
    /// The slots of each batch, and when the router reported their new owner.
    pub(super) decisions: Vec<(Instant, SlotSet)>,
    /// The totals of the drivers. They lack the work of the killed processes.
    pub(super) report: ScaleReport,
    pub(super) kills: u32,
}

impl Scaled {
    /// All slots that have moved.
    pub(super) fn slots(&self) -> SlotSet {
        self.decisions.iter().fold(SlotSet::EMPTY, |all, (_, slots)| all | *slots)
    }
}

/// Scales the keyspace, and waits until the last move has finished.
pub(super) async fn scale(processes: &mut Processes, request: ScaleRequest) -> Result<Scaled> {
    eprintln!("scaling to {} groups ...", request.groups);
    let mut router = v1::admin_client::AdminClient::connect(format!("http://{}", processes.router_address())).await?;
    let mut maps = router.watch_map(v1::WatchMapRequest {}).await?.into_inner();
    let mut owners = next_owners(&mut maps, request.keyspace).await?;
    let mut decisions = Vec::new();
    let record = async {
        loop {
            let newer = match next_owners(&mut maps, request.keyspace).await {
                Ok(newer) => newer,
                Err(error) => return error,
            };
            let changed = |slot: &Slot| newer.group_of(*slot) != owners.group_of(*slot);
            let slots: SlotSet = (0..SLOTS).map(Slot).filter(changed).collect();
            decisions.extend((!slots.is_empty()).then(|| (Instant::now(), slots)));
            owners = newer;
        }
    };
    let begun = Instant::now();
    let run = async {
        let prepared = begin(processes, request).await?;
        anyhow::Ok((prepared, supervise(processes, request, begun).await?))
    };
    let (prepared, kills) = tokio::select! {
        error = record => return Err(error),
        done = run => done?,
    };
    Ok(Scaled { begun, prepared, ended: Instant::now(), decisions, report: report(processes, request).await?, kills })
}

async fn report(processes: &Processes, request: ScaleRequest) -> Result<ScaleReport> {
    let mut reports = processes.client().admin().list_moves(Some(request.keyspace)).await?;
    reports.pop().context("the router does not list the scale")
}

async fn next_owners(maps: &mut Streaming<v1::ClusterMap>, name: &str) -> Result<SlotTable> {
    let wire = maps.message().await?.context("the router closed the map stream")?;
    let keyspace =
        wire.keyspaces.into_iter().find(|keyspace| keyspace.name == name).context("the keyspace is missing")?;
    SlotTable::new(keyspace.slots.into_iter().map(GroupId).collect()).context("the map lacks some slots")
}

/// Starts the scale, and waits until both groups of the first move are ready. Returns [`Scaled::prepared`].
async fn begin(processes: &Processes, request: ScaleRequest) -> Result<Instant> {
    let (begun, admin) = (Instant::now(), processes.client().admin());
    admin.scale_keyspace(request.keyspace, request.groups).await?;
    let mut prepared = begun;
    while begun.elapsed() < request.time_limit {
        let asked = Instant::now();
        let report = report(processes, request).await?;
        if report.bytes > 0 || report.moves.first().is_none_or(|first| first.phase == "copying") {
            break;
        }
        prepared = asked;
        sleep(POLL_EVERY / 4).await;
    }
    Ok(prepared)
}

/// Polls until the scale has ended, and kills a primary whenever a kill is due. Returns the number of kills.
async fn supervise(processes: &mut Processes, request: ScaleRequest, begun: Instant) -> Result<u32> {
    let admin = processes.client().admin();
    let mut kills = 0;
    let (mut next_kill, mut next_print) = (request.kill_every.map(|every| begun + every / 2), begun + PRINT_EVERY);
    loop {
        sleep(POLL_EVERY).await;
        if admin.show_keyspace(request.keyspace).await?.scaling.is_none() {
            let groups = admin.status(Some(request.keyspace)).await?.groups;
            let owners = groups.iter().filter(|group| group.slots > 0).count();
            ensure!(owners == request.groups as usize, "the scale ended with {owners} groups");
            return Ok(kills);
        }
        let now = Instant::now();
        if now >= next_print || now >= begun + request.time_limit {
            next_print = now + PRINT_EVERY;
            let (seconds, report) = (begun.elapsed().as_secs(), report(processes, request).await?);
            eprintln!("  {:.0} % after {seconds} s: {:?}", report.done * 100.0, report.moves.first());
        }
        if now >= begun + request.time_limit {
            bail!("the scale has not finished in time; raise --scale-limit if it makes progress");
        }
        if next_kill.is_some_and(|due| now >= due) {
            let groups = admin.status(Some(request.keyspace)).await?.groups;
            let Some(current) = report(processes, request).await?.moves.into_iter().next() else {
                continue;
            };
            // Every third kill hits the destination.
            let group = if kills % 3 == 2 { current.to } else { current.from };
            if let Some(node) = victim(&groups, group) {
                eprintln!("  killing {node}, the primary of {}", fulcrum_types::GroupId(group));
                processes.restart(Member::Node(node.0))?;
                kills += 1;
                next_kill = request.kill_every.map(|every| now + every);
            }
        }
    }
}

/// Returns the primary of a group. Returns `None` while any replica is recovering, because a second failure could then
/// exceed what the replication tolerates.
fn victim(groups: &[GroupStatus], of: u64) -> Option<NodeId> {
    let primary = groups.iter().find(|group| group.id == of)?.primary.map(NodeId);
    primary.filter(|_| groups.iter().all(is_healthy))
}

/// Whether the group serves requests, and all its replicas are reachable and in sync.
pub(crate) fn is_healthy(group: &GroupStatus) -> bool {
    group.ready && group.in_sync.len() == group.replicas.len() && group.replicas.iter().all(|replica| replica.reachable)
}
