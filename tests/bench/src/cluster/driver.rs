//! The load driver: a closed loop that is the same for all systems.
//!
//! The callers run without a pause through the warm-up and the measured interval. Only calls that complete within the
//! interval count.

use super::work::Work;
use crate::load::{Load, with_latencies};
use anyhow::{Context, Result};
use fastrand::Rng;
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Number of clients that the callers of Fulcrum and of etcd share. Fulcrum's library gives them a single connection.
pub(super) const CLIENTS: usize = 16;
/// Time limit for a call that is in flight at the end of the measured interval.
const LAST_CALL_WITHIN: Duration = Duration::from_secs(60);

/// One caller of a system.
pub(super) trait Caller: 'static {
    /// Sends [`Work::depth`] operations on random keys, then waits for all responses and checks them.
    async fn call(&mut self, draw: &mut Rng) -> Result<()>;
}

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
    /// Rate and number of operations. In pipelined work, the latencies are those of a whole call.
    pub(super) load: Load,
    /// CPU time of Fulcrum's processes in the measured interval. `None` for other systems, or if `/proc` does not
    /// exist.
    pub(super) cpu: Option<CpuTimes>,
}

/// State that all callers share.
#[derive(Default)]
struct Recorder {
    latencies_us: RefCell<Vec<u32>>,
    stopped: Cell<bool>,
}

/// Runs the callers on the current `LocalSet`. `cpu` returns the CPU time since the processes started.
pub(super) async fn measure<C: Caller>(
    callers: Vec<C>,
    turn: Turn,
    cpu: impl Fn() -> Option<CpuTimes>,
) -> Result<Sample> {
    let recorder = Rc::new(Recorder::default());
    let mut tasks = JoinSet::new();
    for (number, caller) in callers.into_iter().enumerate() {
        tasks.spawn_local(repeat(caller, Rng::with_seed((turn.seed + number) as u64), recorder.clone()));
    }
    sleep(turn.length / 4).await;
    recorder.latencies_us.borrow_mut().clear();
    let (before, begun) = (cpu(), Instant::now());
    sleep(turn.length).await;
    let (seconds, after) = (begun.elapsed().as_secs_f64(), cpu());
    let latencies = recorder.latencies_us.take();
    recorder.stopped.set(true);
    let late = || format!("a call got no response within {} s", LAST_CALL_WITHIN.as_secs());
    while let Some(ended) = timeout(LAST_CALL_WITHIN, tasks.join_next()).await.with_context(late)? {
        ended??;
    }
    let operations = latencies.len() * turn.work.depth();
    let load = Load { per_second: operations as f64 / seconds, answered: operations as u64, ..Load::default() };
    Ok(Sample {
        load: with_latencies(load, latencies),
        cpu: before.zip(after).map(|(before, after)| CpuTimes {
            client: after.client - before.client,
            router: after.router - before.router,
            nodes: after.nodes - before.nodes,
        }),
    })
}

async fn repeat<C: Caller>(mut caller: C, mut draw: Rng, recorder: Rc<Recorder>) -> Result<()> {
    while !recorder.stopped.get() {
        let sent = Instant::now();
        caller.call(&mut draw).await?;
        let latency = u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX);
        recorder.latencies_us.borrow_mut().push(latency);
    }
    Ok(())
}
