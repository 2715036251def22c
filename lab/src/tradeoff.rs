//! The trade-off matrix: what each replication mode costs and gives up when its replicas are far apart.
//!
//! The measurement uses a lab in three regions. Each mode has one group, with a replica in each zone and its primary in
//! zone a. A near client in a and a far client in c send the workload to all modes at once. Latencies therefore come
//! from round trips, and each fault hits all modes at the same moment.
//!
//! The matrix states only the kind of an effect, because its size is chance. For example, the number of lost writes
//! depends on the age of a lease.
//!
//! | step | what it measures |
//! | --- | --- |
//! | no fault | latencies, stale reads, transactions, mirrors, and the prediction of `fulcrum advise` |
//! | zone a is partitioned | which client can write, lost writes, conflicting values, whether a mirror answers |
//! | the primaries and the metadata store fail | the same without mirrors, which shows the modes that elect without the store |
//!
//! `probes` and `mirrors` send the single requests, and `figures` evaluates the workload. `table` and `summary` format
//! the result.

mod figures;
mod mirrors;
mod probes;
mod summary;
mod table;

pub use figures::{Latency, Matrix, MirrorFigures, ModeFigures, ReadFigures};
pub use table::render;

use crate::fault::{Fault, ZoneFault};
use crate::lab::faults::Part;
use crate::lab::workload::{Sample, Workload, levels};
use crate::lab::{KEYSPACES, Lab, LabError, LabOptions};
use crate::local_cluster::{Topology, Zone};
use crate::timers::FAILOVER_WAIT_MAX;
use crate::timers::FAILOVER_WAIT_MIN;
use figures::{acknowledged, writes_during_fault};
use fulcrum_advice::{CutOff, Writes};
use fulcrum_api::task;
use fulcrum_client::Client;
use fulcrum_types::Mode;
use mirrors::ModeMirrors;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Default time for which latencies are measured.
pub const DEFAULT_DURATION: Duration = Duration::from_secs(8);
/// Number of steps of a measurement: the latencies, and two faults.
pub const STEPS: u64 = 3;
const TOPOLOGY: Topology = Topology::ThreeRegions;
/// Size of each of the two workloads: 10 requests per second to each mode.
const CLIENTS: u32 = 2;
/// Each workload sends a request every 20 ms. The far one starts this much later, so that no two compete for a core.
const STAGGER: Duration = Duration::from_millis(10);
/// The workload runs for this long before each step, so that connections are open and no group is idle.
const WARM_UP: Duration = Duration::from_millis(700);
/// The workloads continue for this long after that wait. These writes show whether a client can write during a fault.
const OBSERVE_FOR: Duration = Duration::from_millis(400);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Starts the lab for [`measure`].
///
/// # Errors
/// See [`Lab::start`].
pub async fn start_lab(nodes: u64) -> Result<Lab, LabError> {
    Lab::start(LabOptions { nodes, groups: 1, topology: TOPOLOGY, ..LabOptions::default() }).await
}

/// Measures latencies for `duration`, and then the effects of two faults. `progress` receives the number of finished
/// steps. The cluster is healthy afterwards.
///
/// # Errors
/// The cluster does not recover from a fault, or a request fails although there is no fault.
pub async fn measure(lab: &Lab, duration: Duration, progress: impl Fn(u64)) -> Result<Matrix, LabError> {
    let near = lab.client_in(Zone::A).await?;
    let far = lab.client_in(Zone::C).await?;
    let loads = [Workload::start(&near, "item/near"), Workload::start(&far, "item/far")];
    let measurement = Measurement { lab, near, far, loads };

    let (mut modes, mut mirrors) = measurement.measure_without_fault(duration).await?;
    progress(1);
    let partition = measurement.measure_fault(Outage::Partition, &modes, &mut mirrors).await?;
    for figures in &mut modes {
        figures.mirror = mirrors.iter().find(|mirrors| mirrors.mode == figures.mode).map(|mirrors| mirrors.figures);
    }
    drop(mirrors);
    progress(2);
    let crash = measurement.measure_fault(Outage::CrashWithoutMetadata, &modes, &mut []).await?;
    progress(STEPS);

    for ((figures, partition), crash) in modes.iter_mut().zip(partition).zip(crash) {
        figures.partition = partition;
        figures.crash_without_metadata = crash;
    }
    Ok(Matrix { round_trips_ms: TOPOLOGY.round_trips_ms().into(), modes })
}

/// The faults of one row of the matrix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// Zone a, with the primaries and the near client, reaches neither the other zones nor the metadata store.
    Partition,
    /// The metadata store stops, and the nodes in zone a are killed.
    CrashWithoutMetadata,
}

/// The course of one fault.
struct FaultRun {
    /// The start of the warm-up before the fault.
    began: Instant,
    /// The end of the wait for failovers. The fault was still in effect.
    failed_over: Instant,
    /// The key that both clients have tried to write during the fault.
    conflict_key: String,
}

/// The lab, with the near client in zone a and the far client in zone c.
struct Measurement<'a> {
    lab: &'a Lab,
    near: Client,
    far: Client,
    /// The workloads of the near and of the far client.
    loads: [Workload; 2],
}

impl Measurement<'_> {
    /// Moves all primaries to zone a, and starts the workloads.
    async fn prepare(&self) -> Result<(), LabError> {
        self.lab.move_primaries_to(Zone::A).await?;
        for load in &self.loads {
            load.set_clients(CLIENTS);
            sleep(STAGGER).await;
        }
        sleep(WARM_UP).await;
        Ok(())
    }

    /// The finished requests of the near and of the far client to one mode.
    fn samples(&self, mode: Mode, since: Instant) -> [Vec<Sample>; 2] {
        self.loads.each_ref().map(|load| load.samples(since).into_iter().filter(|sample| sample.mode == mode).collect())
    }

    async fn measure_without_fault(
        &self,
        duration: Duration,
    ) -> Result<(Vec<ModeFigures>, Vec<ModeMirrors>), LabError> {
        self.prepare().await?;
        let began = Instant::now();
        let measure = |(keyspace, mode)| self.measure_mode(keyspace, mode, began, duration);
        let (modes, mirrors) =
            tokio::join!(task::try_join_all(KEYSPACES.map(measure)), mirrors::open_all(&self.near, &self.far));
        Ok((modes?, mirrors?))
    }

    /// Runs the probes of one mode beside the workloads, and evaluates both when `duration` has passed.
    async fn measure_mode(
        &self,
        keyspace: &str,
        mode: Mode,
        began: Instant,
        duration: Duration,
    ) -> Result<ModeFigures, LabError> {
        if mode == Mode::Sync {
            probes::await_read_lease(&self.far, keyspace).await?;
        }
        let transactions = probes::commits_a_transaction(&self.near, keyspace).await?;
        let mut stale = Vec::new();
        for &level in levels(mode) {
            stale.push((level, probes::misses_a_write(&self.near, &self.far, keyspace, level).await?));
        }
        let near = probes::level_within_target(&self.near, keyspace, mode).await?;
        let far = probes::level_within_target(&self.far, keyspace, mode).await?;

        sleep_until(began + duration).await;
        let samples = self.samples(mode, began);
        let predicted = probes::prediction(&self.near, keyspace).await?;
        Ok(ModeFigures::of(predicted, &samples, &stale, transactions, [near, far]))
    }

    /// Causes a fault and heals it. Returns its effects on each mode. Reads the `mirrors` during the fault.
    async fn measure_fault(
        &self,
        outage: Outage,
        modes: &[ModeFigures],
        mirrors: &mut [ModeMirrors],
    ) -> Result<Vec<CutOff>, LabError> {
        let began = Instant::now();
        self.prepare().await?;
        self.inject(outage).await;

        // Provoke a conflict: the near client writes a key before the failovers, and the far client after them.
        let conflict_key = format!("item/conflict/{}", outage as u8);
        tokio::join!(
            probes::write_in_all_modes(&self.near, &conflict_key, "near"),
            self.until_failed_over(outage, modes)
        );

        // Observe the clients while the fault is still in effect.
        let failed_over = Instant::now();
        let read_mirrors = task::join_all(mirrors.iter_mut().map(ModeMirrors::read_when_cut_off));
        tokio::join!(probes::write_in_all_modes(&self.far, &conflict_key, "far"), read_mirrors, async {
            sleep(OBSERVE_FOR).await;
            task::join_all(self.loads.each_ref().map(Workload::finish)).await
        });

        // Heal the cluster, and read back what has survived.
        self.lab.heal().await?;
        self.lab.settle().await?;
        let run = FaultRun { began, failed_over, conflict_key };
        task::try_join_all(KEYSPACES.map(|(keyspace, mode)| self.effects(keyspace, mode, &run))).await
    }

    async fn inject(&self, outage: Outage) {
        match outage {
            Outage::Partition => self.lab.begin(Fault::Zone(ZoneFault::Partitioned), Part::Zone(Zone::A)).await,
            Outage::CrashWithoutMetadata => {
                self.lab.begin(Fault::Kill, Part::Etcd).await;
                for node in self.lab.nodes().into_iter().filter(|node| Zone::of(*node) == Zone::A) {
                    self.lab.begin(Fault::Kill, node).await;
                }
            }
        }
    }

    /// Waits for the time of a failover, and longer while a mode has not recovered as predicted.
    async fn until_failed_over(&self, outage: Outage, modes: &[ModeFigures]) {
        let began = Instant::now();
        let awaits_failover = |figures: &ModeFigures| {
            let [_, far] = self.samples(figures.mode, began);
            let predicted = match outage {
                Outage::Partition => figures.predicted_partition().outside,
                Outage::CrashWithoutMetadata => figures.predicted.without_etcd,
            };
            predicted != Writes::Stop && acknowledged(&far).next().is_none()
        };

        sleep(FAILOVER_WAIT_MIN).await;
        while began.elapsed() < FAILOVER_WAIT_MAX && modes.iter().any(awaits_failover) {
            sleep(POLL_EVERY).await;
        }
    }

    /// Reads back what the clients wrote before and during a fault.
    async fn effects(&self, keyspace: &str, mode: Mode, run: &FaultRun) -> Result<CutOff, LabError> {
        let [near, far] = self.samples(mode, run.began);
        let keys: Vec<String> =
            acknowledged(&near).chain(acknowledged(&far)).map(|write| write.key.to_owned()).collect();
        Ok(CutOff {
            inside: writes_during_fault(&near, run.failed_over),
            outside: writes_during_fault(&far, run.failed_over),
            loses_writes: !self.lab.missing(keyspace, &keys).await?.is_empty(),
            conflicts: probes::has_siblings(&self.near, keyspace, mode, &run.conflict_key).await?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The effects of each mode: its stale levels, its transactions, and the two faults.
    fn effects(matrix: &Matrix) -> Vec<String> {
        let describe = |one: &ModeFigures| {
            let stale: Vec<_> = one.reads.iter().map(|read| read.stale).collect();
            let CutOff { inside, outside, loses_writes, conflicts } = one.partition;
            let (mode, transactions, crash) = (one.mode, one.transactions, one.crash_without_metadata.outside);
            format!("{mode} {stale:?} {transactions} {inside:?} {outside:?} {loses_writes} {conflicts} {crash:?}")
        };
        matrix.modes.iter().map(describe).collect()
    }

    /// An overloaded machine can hide an effect, so the test repeats the measurement until all effects show.
    #[fulcrum_sim_hosts::test]
    #[ignore = "slow"]
    async fn the_matrix_shows_what_each_mode_costs_and_gives_up() {
        let expected = [
            "sync [false, true, true, true] true Stop FailOver false false Stop",
            "async [true, true, true] false Stop FailOver true false Stop",
            "raft [false, true, true, true] true Stop FailOver false false FailOver",
            "paxos [false, true, true, true] true Stop FailOver false false FailOver",
            "leaderless [true, true, true] false Continue Continue false true Continue",
        ];
        let write_floors = [(80.0, 160.0), (0.0, 80.0), (30.0, 110.0), (30.0, 110.0), (0.0, 0.0)];
        let lowers_far_reads = |one: &ModeFigures| one.levels_within_target == ["linearizable", "bounded"];
        let reads_locally = |one: &ModeFigures| {
            one.levels_within_target == ["linearizable"; 2] && one.reads[0].latency.far_ms.is_some_and(|ms| ms < 80.0)
        };
        let shows_reads =
            |matrix: &Matrix| reads_locally(&matrix.modes[0]) && matrix.modes.iter().any(lowers_far_reads);
        let until = Instant::now() + Duration::from_secs(120);
        let matrix = loop {
            let lab = start_lab(3).await.unwrap();
            let measured = measure(&lab, Duration::from_secs(1), |_| {}).await;
            lab.stop().await;
            assert!(!measured.as_ref().is_ok_and(Matrix::breaks_a_guarantee), "{measured:?}");
            match measured {
                Ok(matrix) if effects(&matrix) == expected && shows_reads(&matrix) => {
                    break matrix;
                }
                other => assert!(Instant::now() < until, "{other:#?}"),
            }
        };
        for (figures, (near, far)) in matrix.modes.iter().zip(write_floors) {
            assert!(figures.write.near_ms >= Some(near) && figures.write.far_ms >= Some(far), "{figures:?}");
        }
        for figures in &matrix.modes {
            assert_eq!(figures.predicted_partition(), figures.partition, "{}", figures.mode);
            assert_eq!(figures.predicted.without_etcd, figures.crash_without_metadata.outside, "{}", figures.mode);
            let is_local = |mirror: MirrorFigures| mirror.answers_when_cut_off && mirror.latency.far_ms.unwrap() < 0.5;
            assert_eq!(figures.mirror.map(is_local), figures.mode.is_ordered().then_some(true), "{figures:?}");
        }

        let paint = fulcrum_terminal::Paint::plain();
        let (summary, short) = (matrix.summary(), matrix.render_short(paint));
        for text in [&summary, &short, &matrix.render(paint)] {
            assert!(text.lines().all(|line| fulcrum_terminal::width(line) <= 80), "{text}");
        }
        let sentences = summary.replace("\n  ", " ");
        assert_eq!(sentences.lines().count(), 3, "{summary}");
        let write_ms = matrix.modes[0].write.near_ms.unwrap();
        assert!(
            sentences.starts_with(&format!("A write waits for 3 disks in the mode sync ({write_ms:.0} ms), for 2"))
        );
        assert!(sentences.ends_with("lost only in async, and values conflict only in leaderless.\n"), "{summary}");
        assert_eq!(short.lines().count(), 10, "{short}");
    }
}
