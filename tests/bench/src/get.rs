//! Measures linearizable gets. Unary calls go through the router or directly to the primary, and are compared with a
//! bare echo server. The benchmark also measures pipelined requests.
//!
//! There is only one shard group, so a single thread answers, as in the echo server. The group's two backups run during
//! the measurement.

use crate::Plan;
use crate::echo::BareEcho;
use crate::load::{KeyDraw, Load, Stopwatch, closed_loop};
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS, FEW_KEYS};
use crate::unary::UnaryKeyspace;
use anyhow::{Context, Result};
use fulcrum_client::{Client, GetResult, Keyspace, PendingResponse, Pipeline};
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of requests that one caller keeps in flight.
const WINDOW: usize = 4096;
/// Number of responses to process before new requests are sent. Matches the maximum number of requests in one message.
const REFILL: usize = 256;

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let cluster = scenario::cluster(3).await?;
    let client = Client::connect(scenario::config(&cluster)).await?;
    let through_router = scenario::keyspace(&client, "users", plan.mode, 3, 1).await?;
    scenario::fill(&through_router, FEW_KEYS).await?;
    let smart_client = Client::connect_smart(scenario::config(&cluster)).await?;
    let smart = smart_client.keyspace("users");
    let (pipeline, smart_pipeline) = (client.pipeline(), smart_client.pipeline());
    let primary = through_router.get(scenario::key(0)).await?.receipt.replica;
    let primary = cluster.node_address(primary).context("the primary has no address")?;
    let at_router = UnaryKeyspace::connect(cluster.router_address(), "users").await?;
    let at_primary = UnaryKeyspace::connect(primary, "users").await?;
    let echo = BareEcho::start().await?;

    let mut rounds = Vec::new();
    for round in 0..=plan.rounds {
        let measured = GetRound {
            echo: bare(&echo, plan.round).await?,
            router: unary(&at_router, plan.round).await?,
            direct: unary(&at_primary, plan.round).await?,
            pipelined: pipelined(&pipeline, &through_router, plan.round).await?,
            smart_pipelined: pipelined(&smart_pipeline, &smart, plan.round).await?,
        };
        // Discard the first round: it is a warm-up.
        if round > 0 {
            rounds.push(measured);
        }
    }
    Ok(rows(&rounds))
}

struct GetRound {
    echo: Load,
    router: Load,
    direct: Load,
    pipelined: Load,
    smart_pipelined: Load,
}

fn rows(rounds: &[GetRound]) -> Vec<Row> {
    let each = |figure: &dyn Fn(&GetRound) -> f64| median(rounds.iter().map(figure).collect());
    let detail = |load: fn(&GetRound) -> &Load| {
        format!(
            "{:.0}/s, p50 {:.0} us, p99 {:.0} us, {:.1} us CPU per request",
            each(&|round| load(round).per_second),
            each(&|round| load(round).p50_us),
            each(&|round| load(round).p99_us),
            each(&|round| load(round).cpu_us),
        )
    };
    let pipelined = |load: fn(&GetRound) -> &Load| {
        format!(
            "{:.0}/s, {:.2} us CPU per request",
            each(&|round| load(round).per_second),
            each(&|round| load(round).cpu_us),
        )
    };
    let ratio =
        |name: &str, unit: &str, load: fn(&GetRound) -> &Load, baseline: fn(&GetRound) -> &Load, detail: String| {
            let measured = each(&|round| load(round).per_second / baseline(round).per_second);
            Row::new(name, measured, unit, detail)
        };
    let echo = each(&|round| round.echo.per_second);
    vec![
        Row::new("bare tonic echo, 64 callers", echo, "/s", detail(|round| &round.echo)),
        ratio(
            "linearizable get, router",
            "x echo",
            |round| &round.router,
            |round| &round.echo,
            detail(|round| &round.router),
        )
        .bar(Bar::AtLeast(0.40)),
        ratio(
            "linearizable get, direct to the primary",
            "x echo",
            |round| &round.direct,
            |round| &round.echo,
            detail(|round| &round.direct),
        )
        .bar(Bar::AtLeast(0.75)),
        ratio(
            "linearizable get, pipeline through the router",
            "x unary",
            |round| &round.pipelined,
            |round| &round.router,
            pipelined(|round| &round.pipelined),
        )
        .bar(Bar::AtLeast(10.0)),
        ratio(
            "linearizable get, pipeline of a smart client",
            "x unary",
            |round| &round.smart_pipelined,
            |round| &round.direct,
            pipelined(|round| &round.smart_pipelined),
        )
        .bar(Bar::AtLeast(10.0)),
    ]
}

async fn bare(echo: &BareEcho, time: Duration) -> Result<Load> {
    let payload = scenario::value();
    closed_loop(CALLERS, time, |_| {
        let (echo, payload) = (echo.clone(), payload.clone());
        move || echo.call(payload.clone())
    })
    .await
}

pub(crate) async fn unary(keyspace: &UnaryKeyspace, time: Duration) -> Result<Load> {
    among(keyspace, FEW_KEYS, CALLERS, time).await
}

/// Sends unary gets for random keys among the first `keys`.
pub(crate) async fn among(keyspace: &UnaryKeyspace, keys: u64, callers: usize, time: Duration) -> Result<Load> {
    closed_loop(callers, time, |caller| {
        let (keyspace, mut draw) = (keyspace.clone(), KeyDraw::new(caller));
        move || keyspace.get(draw.below(keys))
    })
    .await
}

/// Keeps a window of requests in flight from a single caller.
pub(crate) async fn pipelined(pipeline: &Pipeline, keyspace: &Keyspace, time: Duration) -> Result<Load> {
    let mut pending: VecDeque<PendingResponse<GetResult>> = VecDeque::with_capacity(WINDOW);
    let mut draw = KeyDraw::new(0);
    let stopwatch = Stopwatch::start();
    let mut answered = 0;
    while stopwatch.elapsed() < time {
        while pending.len() < WINDOW {
            let number = draw.below(FEW_KEYS);
            pending.push_back(keyspace.get(scenario::key(number)).submit(pipeline).await?);
        }
        for got in pending.drain(..REFILL) {
            anyhow::ensure!(got.await?.value.is_some(), "a key is missing");
            answered += 1;
        }
    }
    for got in pending {
        got.await?;
        answered += 1;
    }
    Ok(stopwatch.stop(answered))
}
