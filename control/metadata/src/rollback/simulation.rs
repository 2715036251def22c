//! A deterministic simulation of the guard against rollbacks, and of the relay below it.
//!
//! A router and three or seven shard-nodes run the production code: the guard, the relay, the exchange of copies and
//! the watcher. The store, the network and the disks are simulated (`world`, `store`, `network`). `driver` injects the
//! faults and plays the operator. `checks` has the properties.
//!
//! The simulation is a test of this crate, because it needs tokio's paused clock, which no program may contain.
//! `METADATA_SEEDS=0..1000` selects the seeds of a search. A range of one seed also prints its trace.

mod checks;
mod driver;
mod history;
mod network;
mod process;
mod store;
mod world;

use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use strum::{EnumIter, IntoEnumIterator};
use world::World;

/// A kind of fault or a variation that a seed can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
enum Feature {
    /// The store is restored from an older snapshot.
    Restore,
    /// The restored store is empty.
    EmptiedStore,
    /// Other applications raise the revision of the restored store above the old one.
    AdvancedRevision,
    /// Processes write to the restored store before it is marked.
    EarlyWrites,
    /// Only one node runs between the snapshot and the restore. It is cut off afterwards.
    LoneNode,
    /// The store is restored again before its repair.
    SecondRestore,
    /// The operator starts repairs while the faults last.
    EarlyRepairs,
    /// One node stays down until the operator has forced the repair.
    ForcedRepair,
    /// One node reaches the store only through a relay, also after the faults.
    RelayOnly,
    /// The faults begin again after the recovery.
    SecondEpisode,
    /// Seven nodes, so that some skip their canaries.
    LargeCluster,
    SlowMessages,
    /// Messages arrive after the caller's time limit, or never.
    LostMessages,
    Outages,
    ReadOnlyStore,
    Compactions,
    BrokenWatches,
    /// A process loses its connection to the store.
    CutLinks,
    /// A process loses its connections to the other processes.
    Partitions,
    Crashes,
    /// All processes and the store stop at once.
    PowerCuts,
    /// A node restarts without its copy.
    LostCopy,
}

impl Feature {
    /// Each feature has its own random stream, so a new feature does not change the others of a seed.
    fn is_drawn_by(self, seed: u64) -> bool {
        let percent = match self {
            Self::Restore => 80,
            Self::LargeCluster => 5,
            Self::EmptiedStore | Self::LoneNode | Self::ForcedRepair | Self::RelayOnly | Self::SecondEpisode => 20,
            _ => 50,
        };
        let name = crc32fast::hash(format!("{self:?}").as_bytes());
        Rng::with_seed(Rng::with_seed(seed).u64(..) ^ u64::from(name)).u32(..100) < percent
    }
}

/// A rare situation that a long search must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
enum Situation {
    Mark,
    MergedCopy,
    /// A process has detected the rollback, and cannot write the mark.
    UnmarkedRollback,
    /// Early writes have hidden all evidence except the canaries.
    OnlyCanaries,
    /// No process has detected the restore.
    UndetectedRestore,
    EarlyWrite,
    FailoverDuringRollback,
    SecondRestore,
    /// The snapshot predates a completed repair.
    RestoreBeforeRepair,
    Repair,
    InterruptedRepair,
    ForcedRepair,
    /// The operator stops an emptied store, so that the nodes start from their copies.
    OrderOfStarts,
    StartFromCopy,
    /// A majority of the nodes has saved a change of the tokens.
    SavedTokens,
    /// The store applies a write after its time limit.
    LateWrite,
    RelayedCall,
    RelayedEvent,
    PulledCopy,
    OfferedCopy,
}

/// A promise of the guard or the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Property {
    /// Only a restored store counts as rolled back, and only until its repair.
    NoFalseAlarm,
    /// A process never replaces a value by one that does not descend from it.
    NoRegression,
    /// Only the repair changes the cluster's keys in a marked store.
    FrozenStore,
    /// A restored store applies no write of a process that knows a newer state.
    FencedWrites,
    /// A write that was reported as not applied is never applied. A store that is behind the writer acknowledges none.
    TrueOutcomes,
    /// A node soon saves every value that it has reported.
    SavedCopy,
    /// No process starts from a copy that lacks a change of the tokens which a majority has saved.
    ConfirmedStart,
    /// No process trusts such tokens after its start, even if they come from a restored store.
    TrustedTokens,
    /// After the faults and the repair, every process follows the store, and writes succeed.
    Recovery,
    NoPanic,
}

/// The result of one seed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Report {
    /// The first violation, with its description.
    failure: Option<(Property, String)>,
    features: BTreeSet<Feature>,
    situations: BTreeSet<Situation>,
    /// `None` unless a trace was requested.
    trace: Option<Vec<String>>,
}

fn run(seed: u64, is_traced: bool) -> Report {
    let features = Feature::iter().filter(|feature| feature.is_drawn_by(seed)).collect();
    let report = Report { features, trace: is_traced.then(Vec::new), ..Report::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async { driver::drive(World::new(seed, report)).await })
}

fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("METADATA_SEEDS").ok()?;
    let (start, end) = text.split_once("..").expect("METADATA_SEEDS must be a range, such as 0..1000");
    Some(start.parse().unwrap()..end.parse().unwrap())
}

/// Runs the seeds, and fails if one violates a property. Returns the features and situations that none has reached.
fn search(seeds: Vec<u64>) -> Vec<String> {
    let mut reports = Vec::new();
    let mut failures = BTreeMap::new();
    for seed in &seeds {
        let mut report = run(*seed, seeds.len() == 1);
        report.trace.iter().flatten().for_each(|line| println!("{line}"));
        failures.extend(report.failure.take().map(|failure| (seed, format!("{failure:?}"))));
        reports.push(report);
    }

    println!("{:>7} seeds, with these features:", reports.len());
    let mut missing = print_frequencies(&Vec::from_iter(reports.iter().map(|report| &report.features)));
    println!("and these situations:");
    missing.extend(print_frequencies(&Vec::from_iter(reports.iter().map(|report| &report.situations))));
    assert!(failures.is_empty(), "these seeds failed; METADATA_SEEDS=7..8 replays seed 7: {failures:#?}");
    missing
}

/// Prints in how many seeds each variant has occurred. Returns the names of those that never have.
fn print_frequencies<T: IntoEnumIterator + Ord + Debug>(seeds: &[&BTreeSet<T>]) -> Vec<String> {
    let mut missing = Vec::new();
    for variant in T::iter() {
        let count = seeds.iter().filter(|seed| seed.contains(&variant)).count();
        println!("{count:>7} {variant:?}");
        if count == 0 {
            missing.push(format!("{variant:?}"));
        }
    }
    missing
}

#[test]
fn the_guard_and_the_relay_keep_their_promises() {
    search(selected_seeds().unwrap_or(0..10).collect());
}

/// `tests/mutants/metadata.txt` plants most of these bugs again. In seed 589, a node takes a newer copy during a check.
#[test]
fn the_seeds_that_have_found_bugs_pass() {
    search(vec![7, 13, 21, 27, 49, 153, 589]);
}

#[test]
#[ignore = "long search"]
fn long_search_reaches_every_feature_and_situation() {
    let missing = search(selected_seeds().unwrap_or(0..500).collect());
    assert!(missing.is_empty(), "no seed has reached {missing:?}");
}

/// The trace has the time of every call to the store. Every message takes a random time, so any difference shows.
#[test]
#[ignore = "slow"]
fn a_seed_repeats_exactly() {
    let large = (0..).find(|seed| Feature::LargeCluster.is_drawn_by(*seed));
    for seed in large.into_iter().chain(selected_seeds().unwrap_or(0..3)) {
        assert!(run(seed, true) == run(seed, true), "seed {seed}");
    }
}

#[cfg(planted)]
#[test]
fn each_planted_bug_is_found() {
    use fulcrum_types::planted;

    let mut survivors = Vec::new();
    for bug in planted::ALL.iter().filter(|bug| bug.part == "metadata" && bug.found_by().is_none()) {
        let active = planted::activate(bug.name);
        let mut seeds = bug.seed.into_iter().chain(selected_seeds().unwrap_or(0..1_000));
        let Some((seed, (property, _))) = seeds.find_map(|seed| Some((seed, run(seed, false).failure?))) else {
            survivors.push(bug.name);
            continue;
        };

        drop(active);
        println!("seed {seed} finds {} by {property:?}", bug.name);
        if run(seed, false).failure.is_some() {
            println!("seed {seed} also fails without it");
            survivors.push(bug.name);
        }
    }
    assert!(survivors.is_empty(), "no seed finds these planted bugs: {survivors:?}");
}
