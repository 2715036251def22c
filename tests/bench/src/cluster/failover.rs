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
use bytes::Bytes;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level, Mode, Range};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::process::Signal;
use futures::TryStreamExt;
use futures::future::join_all;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const REPLICAS: u32 = 3;
const VICTIM: Member = Member::Node(1);
const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];
/// Pause between two writes of a keyspace.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
const ONE_WAY_DELAY: Duration = Duration::from_millis(500);
/// The limit for the median pause after a kill, in the modes that lose no writes.
const KILL_PAUSE_MS_MAX: f64 = 350.0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// SIGKILL.
    Kill,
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
            Fault::Freeze => "freeze",
            Fault::LostZone => "lost zone",
            Fault::OneWayDelay => "one-way delay",
        }
    }

    fn begin(self, processes: &mut Processes) -> Result<()> {
        match self {
            Fault::Kill => processes.cluster.kill(VICTIM),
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
                let mut trials = Vec::new();
                for round in 1..=plan.rounds {
                    eprintln!("{}, round {round} of {} ...", fault.name(), plan.rounds);
                    trials.push(trial(processes, &client, fault).await?);
                }
                rows.extend((0..MODES.len()).map(|place| row(fault, place, &trials)));
            }
            Ok(())
        })?;
    }
    Ok(rows)
}

/// What one keyspace experienced in one trial.
struct Outcome {
    /// The longest time without an acknowledgement while the fault lasted.
    pause_ms: f64,
    /// The same after the fault had ended.
    return_ms: f64,
    lost: usize,
}

/// Summarises the outcomes of the mode at `place` in [`MODES`].
fn row(fault: Fault, place: usize, trials: &[Vec<Outcome>]) -> Row {
    let (mode, outcomes) = (MODES[place], trials.iter().map(|trial| &trial[place]));
    let pauses: Vec<f64> = outcomes.clone().map(|outcome| outcome.pause_ms).collect();
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    let at_return = median(outcomes.clone().map(|outcome| outcome.return_ms).collect());
    let lost: usize = outcomes.map(|outcome| outcome.lost).sum();
    let detail = format!("longest {longest:.0} ms; at the return {at_return:.0} ms; {lost} writes lost");
    let row = Row::new(&format!("{}: pause of {mode}", fault.name()), median(pauses), "ms", detail);
    if fault == Fault::Kill && mode.is_strict() { row.bar(Bar::AtMost(KILL_PAUSE_MS_MAX)) } else { row }
}

async fn trial(processes: &mut Processes, client: &Client, fault: Fault) -> Result<Vec<Outcome>> {
    let mut writers = Vec::new();
    for mode in MODES {
        writers.push(Writer::new(client, mode).await?);
    }
    let (begun, ended) = tokio::select! {
        times = disturb(processes, client, fault, &writers) => times?,
        _ = join_all(writers.iter().map(Writer::write_forever)) => unreachable!("writers never end"),
    };
    let mut outcomes = Vec::new();
    for writer in &writers {
        let lost = writer.lost().await?;
        ensure!(lost == 0 || writer.mode == Mode::Async, "{}: {} lost {lost} writes", fault.name(), writer.mode);
        let (pause_ms, return_ms) =
            (writer.longest_pause_ms(begun..ended), writer.longest_pause_ms(ended..Instant::now()));
        outcomes.push(Outcome { pause_ms, return_ms, lost });
        client.admin().force_drop_keyspace(writer.keyspace.name()).await?;
    }
    Ok(outcomes)
}

/// Begins and ends the fault, and waits for the recovery. Returns when the fault began and ended.
async fn disturb(
    processes: &mut Processes,
    client: &Client,
    fault: Fault,
    writers: &[Writer],
) -> Result<(Instant, Instant)> {
    // The random part keeps the fault out of step with the heartbeats.
    sleep(Duration::from_millis(fastrand::u64(1_000..1_200))).await;
    let groups = client.admin().status(None).await?.groups;
    ensure!(groups.iter().all(|group| group.primary.is_none_or(|node| node == 1)), "a primary is not on node 1");
    let begun = Instant::now();
    fault.begin(processes)?;
    all_write_again(writers).await?;
    let ended = Instant::now();
    fault.end(processes)?;
    until_ready("the returned node", async || {
        sleep(Duration::from_millis(200)).await;
        let status = client.admin().status(None).await?;
        let is_complete = status.groups.iter().all(|group| group.ready && group.in_sync.len() == group.replicas.len());
        ensure!(is_complete && status.nodes.iter().all(|node| node.reachable), "it is not in sync");
        Ok(())
    })
    .await?;
    all_write_again(writers).await?;
    Ok((begun, ended))
}

/// Waits until each writer has two more acknowledgements. The second one belongs to a write that was sent after now.
async fn all_write_again(writers: &[Writer]) -> Result<()> {
    let counts: Vec<usize> = writers.iter().map(Writer::count).collect();
    until_ready("a keyspace", async || {
        let waiting = writers.iter().zip(&counts).find(|(writer, before)| writer.count() < **before + 2);
        waiting.map_or(Ok(()), |(writer, _)| Err(anyhow::anyhow!("{} accepts no writes", writer.mode)))
    })
    .await
}

/// Writes new keys to one keyspace, one at a time.
struct Writer {
    keyspace: Keyspace,
    mode: Mode,
    /// The key and the time of each acknowledgement.
    acknowledged: RefCell<Vec<(Bytes, Instant)>>,
}

impl Writer {
    /// Creates a new keyspace, because a group delays a failover that follows soon after another.
    async fn new(client: &Client, mode: Mode) -> Result<Self> {
        let primary_zone = mode.is_ordered().then(|| zone_name(A));
        let spec = KeyspaceSpec { primary_zone, ..scenario::spec(mode, REPLICAS, 1) };
        let keyspace = scenario::keyspace_with(client, &format!("{mode}-{}", fastrand::u32(..)), spec).await?;
        Ok(Self { keyspace, mode, acknowledged: RefCell::default() })
    }

    async fn write_forever(&self) {
        for number in 0..u64::MAX {
            let key = Bytes::from(scenario::key(number));
            let put = self.keyspace.put(&key, scenario::value());
            let put = if self.mode.is_ordered() { put } else { put.blind() };
            if put.send().await.is_ok() {
                self.acknowledged.borrow_mut().push((key, Instant::now()));
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    fn count(&self) -> usize {
        self.acknowledged.borrow().len()
    }

    /// Returns the longest time between two acknowledgements, of which the second lies in `period`.
    fn longest_pause_ms(&self, period: std::ops::Range<Instant>) -> f64 {
        let acknowledged = self.acknowledged.borrow();
        let pairs = acknowledged.windows(2).filter(|pair| period.contains(&pair[1].1));
        pairs.map(|pair| pair[1].1 - pair[0].1).max().unwrap_or_default().as_secs_f64() * 1e3
    }

    /// Returns the number of acknowledged keys that the keyspace lacks.
    async fn lost(&self) -> Result<usize> {
        let level = if self.mode.is_strict() { Level::Linearizable } else { Level::Session };
        let keys = self.keyspace.clone().at(level).scan(Range::all()).rows().map_ok(|row| row.key);
        let found: BTreeSet<Bytes> = keys.try_collect().await.map_err(annotate)?;
        Ok(self.acknowledged.borrow().iter().filter(|(key, _)| !found.contains(key)).count())
    }
}
