//! Random faults, splits and moves beside all kinds of requests. A seed selects the mode, the distances and the faults.
//!
//! `SEEDS=0..2000` or `SEEDS=17` selects the seeds of [`long_search_of_seeds`].

mod feeds;
mod increments;
mod load;
mod locks;
mod moves;
mod plan;
#[cfg(planted)]
mod planted;
mod process;
mod rows;
mod writers;

use crate::parallel;
use crate::site::{Site, Zone, ms};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_sim_hosts::{REPLAYS, elapsed};
use load::Load;
use moves::Moves;
use plan::{Event, Plan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;

/// What the clients of one seed have observed.
#[derive(Default, Serialize, Deserialize)]
struct Outcome {
    checks: Vec<Check>,
    /// The operations with their simulated times.
    history: Vec<String>,
    took: Duration,
}

impl Outcome {
    fn failures(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| !check.holds())
    }
}

async fn simulate(seed: u64) -> Outcome {
    let plan = Plan::new(seed);
    tracing::warn!("{plan:?}");
    // Connections must also be retired beside the faults.
    let mut site = Site::with_max_age(plan.round_trip, ms(5_000)).await;
    site.start_service(&Zone::ALL);
    if plan.zones.is_some() {
        site.add_annex().await;
    }
    let load = Load::start(&site, &plan).await;
    let mut moves = plan.zones.map(|zones| Moves::watch(&site, zones));

    let began = elapsed();
    for &(time, event) in &plan.events {
        sleep((began + time).saturating_sub(elapsed())).await;
        match event {
            Event::Begin(fault, part) => site.begin(fault, part).await,
            Event::End(fault, part) => site.end(fault, part).await,
            Event::Split => load.split(),
            Event::Move(zones) => moves.as_mut().unwrap().set_zones(zones),
            Event::Drain(node, drains) => moves.as_mut().unwrap().set_drained(node, drains),
        }
    }
    sleep(ms(1_000)).await;
    load.judge(moves).await
}

fn run(seed: u64) -> Outcome {
    let outcome = process::run(seed, None);
    for check in outcome.failures() {
        println!("seed {seed} fails \"{}\": {}", check.name, check.shown.join("\n"));
    }
    outcome
}

fn search(seeds: Range<u64>) {
    let outcomes = parallel::map(seeds.clone(), |seed| Outcome { history: Vec::new(), ..run(seed) });
    let mut judged = BTreeMap::<&str, usize>::new();
    for check in outcomes.iter().flat_map(|outcome| &outcome.checks) {
        *judged.entry(&check.name).or_default() += check.judged;
    }
    for (name, count) in &judged {
        println!("{count:9} {name}");
    }
    let simulated: Duration = outcomes.iter().map(|outcome| outcome.took).sum();
    println!("{} seeds, {} simulated seconds", outcomes.len(), simulated.as_secs());

    let failed = seeds.zip(&outcomes).filter(|(_, outcome)| outcome.failures().next().is_some());
    let failed = Vec::from_iter(failed.map(|(seed, _)| seed));
    assert!(failed.is_empty(), "these seeds fail: {failed:?}; replay one with `cargo xtask sim-cluster --seed N`");
    assert!(outcomes.len() < 20 || judged.values().all(|count| *count > 0), "a check has judged nothing");
}

fn assert_replays(seed: u64) {
    let first = run(seed);
    assert_eq!(first.failures().count(), 0, "seed {seed}");
    if !REPLAYS {
        return fulcrum_test_support::skip::report("replay", "needs glibc, and `--cfg tokio_unstable` in RUSTFLAGS");
    }

    let second = run(seed);
    assert!(first.history.len() > 20, "the history of seed {seed} is nearly empty");
    let difference = first.history.iter().zip(&second.history).find(|(first, second)| first != second);
    assert_eq!(difference, None, "seed {seed} does not replay");
    assert_eq!((first.history.len(), first.took), (second.history.len(), second.took));
}

/// The seeds in the variable `SEEDS`, or else `default`.
fn selected_seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else { return default };
    let number = |text: &str| text.parse::<u64>().expect("SEEDS must be a number or a range, such as 0..100");
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

#[test]
fn a_seed_passes() {
    assert_eq!(run(0).failures().count(), 0);
}

#[test]
#[ignore = "slow"]
fn twenty_seeds_replay() {
    parallel::map(selected_seeds(0..20), assert_replays);
}

#[test]
#[ignore = "long search"]
fn long_search_of_seeds() {
    if !process::serve_parent() {
        search(selected_seeds(0..2_000));
    }
}
