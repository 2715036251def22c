//! Runs the [closed loop](fulcrum_lab::ycsb::drive) on one thread, and samples the CPU time meanwhile.
//!
//! The callers run without a pause through the warm-up and the measured interval. Only calls that complete within the
//! interval count.

use super::work::Work;
use anyhow::{Context, Result};
use fastrand::Rng;
use fulcrum_lab::ycsb::{Caller, Histogram, Schedule, drive};
use serde::Serialize;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

/// Number of clients that the callers of Fulcrum and of etcd share. Fulcrum's library gives them a single connection.
pub(super) const CLIENTS: usize = 16;
/// Time limit for a call that is in flight at the end of the measured interval.
const LAST_CALL_WITHIN: Duration = Duration::from_secs(60);

/// Parameters of one measurement.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    pub(super) work: Work,
    pub(super) callers: usize,
    /// Length of the measured interval. The warm-up before it takes a quarter of this time.
    pub(super) length: Duration,
    /// Seed for the random keys of the first caller. Each further caller adds 1 to the seed.
    pub(super) seed: usize,
}

/// CPU time of Fulcrum's processes, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct CpuTimes {
    pub(super) client: f64,
    pub(super) router: f64,
    /// All shard-nodes together.
    pub(super) nodes: f64,
}

/// The result of one measurement.
#[derive(Clone)]
pub(super) struct Sample {
    /// Number of operations.
    pub(super) answered: u64,
    pub(super) per_second: f64,
    /// In pipelined work, the latencies are those of a whole call.
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    /// CPU time of Fulcrum's processes in the measured interval. `None` for other systems, or if `/proc` does not
    /// exist.
    pub(super) cpu: Option<CpuTimes>,
}

/// Runs the callers on the current `LocalSet`. `cpu` returns the CPU time since the processes started.
pub(super) async fn measure(
    callers: Vec<impl Caller + 'static>,
    turn: Turn,
    cpu: impl Fn() -> Option<CpuTimes>,
) -> Result<Sample> {
    let schedule = Schedule::steady_state(turn.length / 4, turn.length);
    let mut tasks = JoinSet::new();
    for (seed, mut caller) in (turn.seed as u64..).zip(callers) {
        tasks.spawn_local(async move { drive(&mut caller, Rng::with_seed(seed), schedule).await });
    }

    sleep_until(schedule.measured_from).await;
    let before = cpu();
    sleep_until(schedule.ends_at).await;
    let after = cpu();

    let mut latencies = Histogram::default();
    let late = || format!("a call got no response within {} s", LAST_CALL_WITHIN.as_secs());
    while let Some(ended) = timeout(LAST_CALL_WITHIN, tasks.join_next()).await.with_context(late)? {
        ended??.values().for_each(|of_outcome| latencies.merge(of_outcome));
    }

    let answered = latencies.count() * turn.work.depth() as u64;
    let [p50_us, p99_us] = [0.5, 0.99].map(|quantile| latencies.at(quantile).as_micros() as f64);
    Ok(Sample {
        answered,
        per_second: answered as f64 / turn.length.as_secs_f64(),
        p50_us,
        p99_us,
        cpu: before.zip(after).map(|(before, after)| CpuTimes {
            client: after.client - before.client,
            router: after.router - before.router,
            nodes: after.nodes - before.nodes,
        }),
    })
}
