//! Measures the longest pause of writes by mode and fault, and checks that no acknowledged write is lost.
//!
//! Each trial creates one keyspace per mode with its primary on node 1, and writes new keys to all of them. The fault
//! hits node 1, and ends when all keyspaces accept writes again. The writes continue until the node is back in sync.
//! Kills and freezes happen without delays. The other faults happen across zones, with the client in zone b.

use super::processes::Processes;
use super::sandbox::until_ready;
use super::zones::{A, B, C, zone_name};
use super::{ClusterOptions, with_delays};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Result, ensure};
use fulcrum_client::{Client, KeyspaceSpec, Level, Mode};
use fulcrum_lab::recorded::inserts::{InsertOptions, Inserter};
use fulcrum_lab::recorded::{LoadContext, now};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::process::Signal;
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const REPLICAS: u32 = 3;
const VICTIM: Member = Member::Node(1);
/// The node in zone c.
const BACKUP: Member = Member::Node(3);
const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];
/// Pause between two writes of a keyspace.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
const ONE_WAY_DELAY: Duration = Duration::from_millis(500);
/// The limit for the median pause after a kill, in the modes that lose no writes.
const KILL_PAUSE_MS_MAX: f64 = 350.0;
/// The same after a freeze.
const FREEZE_PAUSE_MS_MAX: f64 = 1_500.0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGKILL of [`BACKUP`] instead of the primary.
    KillBackup,
    /// SIGSTOP.
    Freeze,
    /// No data passes between zone a and the other zones.
    LostZone,
    /// Data from zone a takes [`ONE_WAY_DELAY`].
    OneWayDelay,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Fault::Kill => "kill",
            Fault::KillBackup => "kill of a backup",
            Fault::Freeze => "freeze",
            Fault::LostZone => "lost zone",
            Fault::OneWayDelay => "one-way delay",
        }
    }

    fn begin(self, processes: &mut Processes) -> Result<()> {
        match self {
            Fault::Kill => processes.cluster.kill(VICTIM),
            Fault::KillBackup => processes.cluster.kill(BACKUP),
            Fault::Freeze => processes.cluster.signal(VICTIM, Signal::STOP)?,
            Fault::LostZone => processes.zones().cut_off(A),
            Fault::OneWayDelay => {
                [B, C].into_iter().for_each(|to| processes.zones().proxies.delay((A, to), ONE_WAY_DELAY))
            }
        }
        Ok(())
    }

    fn end(self, processes: &mut Processes) -> Result<()> {
        match self {
            Fault::Kill => processes.restart(VICTIM)?,
            Fault::KillBackup => processes.restart(BACKUP)?,
            Fault::Freeze => processes.cluster.signal(VICTIM, Signal::CONT)?,
            Fault::LostZone | Fault::OneWayDelay => processes.zones().restore(),
        }
        Ok(())
    }
}

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    let in_zones = Some(options.round_trips.unwrap_or_default());
    let mut rows = Vec::new();
    for (round_trips, zone, faults) in
        [(None, A, [Fault::Kill, Fault::Freeze]), (in_zones, B, [Fault::LostZone, Fault::OneWayDelay])]
    {
        with_delays(options, REPLICAS, round_trips, async |sandbox, processes| {
            let client = processes.add_router(sandbox, Some(zone)).await?;
            for fault in faults {
                rows.extend(measure(processes, &client, fault, &MODES, plan.rounds).await?);
            }
            Ok(())
        })?;
    }
    Ok(rows)
}

/// Repeats a fault, and returns a row for each mode.
pub(super) async fn measure(
    processes: &mut Processes,
    client: &Client,
    fault: Fault,
    modes: &[Mode],
    rounds: u32,
) -> Result<Vec<Row>> {
    let mut trials = Vec::new();
    for round in 1..=rounds {
        eprintln!("{}, round {round} of {rounds} ...", fault.name());
        let mut inserters = Vec::new();
        for &mode in modes {
            inserters.push(create_inserter(client, mode).await?);
        }
        trials.push(trial(processes, client, fault, &inserters, modes).await?);
    }
    Ok(modes.iter().enumerate().map(|(place, mode)| row(fault, *mode, place, &trials)).collect())
}

/// What one keyspace experienced in one trial.
pub(super) struct Outcome {
    /// The longest time without an acknowledgement while the fault lasted.
    pub(super) pause_ms: f64,
    /// The same after the fault had ended.
    return_ms: f64,
    lost: usize,
}

/// Summarises the outcomes at `place` in each trial.
fn row(fault: Fault, mode: Mode, place: usize, trials: &[Vec<Outcome>]) -> Row {
    let outcomes = trials.iter().map(|trial| &trial[place]);
    let pauses: Vec<f64> = outcomes.clone().map(|outcome| outcome.pause_ms).collect();
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    let at_return = median(outcomes.clone().map(|outcome| outcome.return_ms).collect());
    let lost: usize = outcomes.map(|outcome| outcome.lost).sum();
    let detail = format!("longest {longest:.0} ms; at the return {at_return:.0} ms; {lost} writes lost");
    let row = Row::new(&format!("{}: pause of {mode}", fault.name()), median(pauses), "ms", detail);
    match fault {
        Fault::Kill if mode.is_strict() => row.bar(Bar::AtMost(KILL_PAUSE_MS_MAX)),
        Fault::Freeze if mode.is_strict() => row.bar(Bar::AtMost(FREEZE_PAUSE_MS_MAX)),
        _ => row,
    }
}

/// Runs the inserters during a fault, and then drops their keyspaces. `modes` has the mode of each.
pub(super) async fn trial(
    processes: &mut Processes,
    client: &Client,
    fault: Fault,
    inserters: &[Arc<Inserter>],
    modes: &[Mode],
) -> Result<Vec<Outcome>> {
    let context = Arc::new(LoadContext::new(0));
    let writers = inserters.iter().map(|inserter| inserter.clone().run(context.clone(), 0, WRITE_PAUSE));
    let during = tokio::select! {
        during = disturb(processes, client, fault, inserters) => during?,
        _ = join_all(writers) => unreachable!("the load is never stopped"),
    };

    let mut outcomes = Vec::new();
    for (inserter, &mode) in inserters.iter().zip(modes) {
        let lost = inserter.find_lost_by_scan().await.map_err(annotate)?.len();
        ensure!(lost == 0 || mode == Mode::Async, "{}: {mode} lost {lost} writes", fault.name());

        let longest_pause_ms = |period| inserter.records().longest_pause(period).as_secs_f64() * 1e3;
        let pause_ms = longest_pause_ms(during.clone());
        let return_ms = longest_pause_ms(during.end..now());
        outcomes.push(Outcome { pause_ms, return_ms, lost });
        client.admin().force_drop_keyspace(inserter.keyspace().name()).await?;
    }
    Ok(outcomes)
}

/// Creates a new keyspace, because a group delays a failover that follows soon after another.
pub(super) async fn create_inserter(client: &Client, mode: Mode) -> Result<Arc<Inserter>> {
    let primary_zone = mode.is_ordered().then(|| zone_name(A));
    let spec = KeyspaceSpec { primary_zone, ..scenario::spec(mode, REPLICAS, 1) };
    let keyspace = scenario::keyspace_with(client, &format!("{mode}-{}", fastrand::u32(..)), spec).await?;

    let level = if mode.is_strict() { Level::Linearizable } else { Level::Session };
    let options = InsertOptions { value: scenario::value(), is_blind: !mode.is_ordered() };
    Ok(Inserter::with_options(keyspace.at(level), options))
}

/// Begins and ends the fault, and waits for the recovery. Returns when the fault began and ended.
async fn disturb(
    processes: &mut Processes,
    client: &Client,
    fault: Fault,
    inserters: &[Arc<Inserter>],
) -> Result<Range<u64>> {
    // The random part keeps the fault out of step with the heartbeats.
    sleep(Duration::from_millis(fastrand::u64(1_000..1_200))).await;
    let groups = client.admin().status(None).await?.groups;
    ensure!(groups.iter().all(|group| group.primary.is_none_or(|node| node == 1)), "a primary is not on node 1");
    let begun = now();
    fault.begin(processes)?;
    all_write_again(inserters).await?;
    let ended = now();
    fault.end(processes)?;
    until_ready("the returned node", async || {
        sleep(Duration::from_millis(200)).await;
        let status = client.admin().status(None).await?;
        let is_complete = status.groups.iter().all(|group| group.ready && group.in_sync.len() == group.replicas.len());
        ensure!(is_complete && status.nodes.iter().all(|node| node.reachable), "it is not in sync");
        Ok(())
    })
    .await?;
    all_write_again(inserters).await?;
    Ok(begun..ended)
}

/// Waits until each inserter has two more acknowledgements. The second one belongs to a write that was sent after now.
async fn all_write_again(inserters: &[Arc<Inserter>]) -> Result<()> {
    let count = |inserter: &Arc<Inserter>| inserter.records().acknowledged.len();
    let counts: Vec<usize> = inserters.iter().map(count).collect();
    until_ready("a keyspace", async || {
        for (inserter, before) in inserters.iter().zip(&counts) {
            ensure!(count(inserter) >= before + 2, "{} accepts no writes", inserter.keyspace().name());
        }
        Ok(())
    })
    .await
}
