//! Closed-loop load: each caller sends the next request when the previous one is answered.

use crate::process::cpu_seconds;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::future::Future;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The result of one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) slowest_us: f64,
    pub(crate) answered: u64,
    /// CPU time per response, in microseconds. It covers the whole process, including the servers that run in it.
    pub(crate) cpu_us: f64,
}

/// Runs `callers` tasks for the given time, on the current runtime. `make` creates the request function of each task.
pub(crate) async fn closed_loop<M, C, F>(callers: usize, time: Duration, make: M) -> Result<Load>
where
    M: Fn(usize) -> C,
    C: FnMut() -> F + Send + 'static,
    F: Future<Output = Result<()>> + Send,
{
    let stopwatch = Stopwatch::start();
    let until = stopwatch.begun + time;
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let mut call = make(caller);
        tasks.spawn(async move {
            let mut latencies = Vec::with_capacity(16 * 1024);
            let mut now = Instant::now();
            while now < until {
                call().await?;
                let answered = Instant::now();
                latencies.push(u32::try_from((answered - now).as_micros()).unwrap_or(u32::MAX));
                now = answered;
            }
            anyhow::Ok(latencies)
        });
    }
    let mut latencies = Vec::new();
    while let Some(caller) = tasks.join_next().await {
        latencies.extend(caller??);
    }
    let answered = latencies.len() as u64;
    Ok(with_latencies(stopwatch.stop(answered), latencies))
}

/// Measures the elapsed time and the CPU time of a round.
pub(crate) struct Stopwatch {
    begun: Instant,
    cpu: f64,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self { begun: Instant::now(), cpu: cpu_seconds() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn stop(&self, answered: u64) -> Load {
        let answers = answered.max(1) as f64;
        Load {
            per_second: answered as f64 / self.elapsed().as_secs_f64(),
            answered,
            cpu_us: (cpu_seconds() - self.cpu) * 1e6 / answers,
            ..Load::default()
        }
    }
}

/// Returns `load` with the percentiles of `latencies` filled in. The latencies are in microseconds.
pub(crate) fn with_latencies(load: Load, mut latencies: Vec<u32>) -> Load {
    latencies.sort_unstable();
    let at = |share: f64| {
        let position = (latencies.len() as f64 * share) as usize;
        let position = position.min(latencies.len().saturating_sub(1));
        latencies.get(position).copied().unwrap_or(0)
    };
    Load { p50_us: f64::from(at(0.50)), p99_us: f64::from(at(0.99)), slowest_us: f64::from(at(1.0)), ..load }
}

/// Pseudorandom numbers that select the keys. They are the same in every run.
#[derive(Clone, Copy)]
pub(crate) struct KeyDraw(u64);

impl KeyDraw {
    pub(crate) fn new(caller: usize) -> Self {
        Self(caller as u64)
    }

    /// Returns a number below `bound` (splitmix64).
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_come_from_the_sorted_latencies() {
        let load = with_latencies(Load::default(), (1..=1000).rev().collect());
        assert_eq!((load.p50_us, load.p99_us, load.slowest_us), (501.0, 991.0, 1000.0));
        assert_eq!(with_latencies(Load::default(), Vec::new()).p99_us, 0.0);
    }
}
