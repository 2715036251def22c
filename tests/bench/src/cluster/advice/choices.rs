//! Asks `fulcrum advise` under load, applies each choice, and measures its latencies under the same load.
//!
//! Each choice gets a keyspace with the options of the advised one, so all alters can run at once. The choices then
//! receive the load in turn. Together they would queue longer at the slow disk than the advised traffic does.

use super::requests::{Keys, Request, write_rows};
use super::{Measure, REPLICAS, Site, Tolerance};
use crate::cluster::sandbox::until_ready;
use crate::cluster::zones::{Zone, zone_name};
use crate::report::{Bar, Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Context, Result, bail, ensure};
use fulcrum_client::{KeyspaceSpec, Level, Mode, Session};
use futures::TryStreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const LATENCY: Tolerance = Tolerance { share: 0.15, absolute: 2.0, unit: "ms" };
/// The advised choice may be this much slower than the fastest one.
const SLOWER_PERCENT_MAX: f64 = 10.0;
/// Duration of the load before the advice. The routers report it every 2 s.
const OBSERVE_FOR: Duration = Duration::from_secs(9);
const BOUNDED: Level = Level::Bounded(Duration::from_secs(1));

/// Latencies in milliseconds, by the zone of the client and by request.
type Latencies = BTreeMap<(Zone, Request), Vec<f64>>;

struct Mix {
    /// Also the name of the advised keyspace.
    name: &'static str,
    /// The rate of each request in a zone.
    per_second: &'static [(Request, u32)],
    /// The zone that sends twice as much, as an index of the zones with clients.
    busy_zone: usize,
}

/// Mixes for keyspaces with one number of groups.
pub(super) struct Suite {
    name: &'static str,
    /// With several groups, the advised keyspace has no primary zone, so a request meets different distances.
    groups: u32,
    mixes: &'static [Mix],
}

const fn one_key([write, linearizable, bounded, session, eventual]: [u32; 5]) -> [(Request, u32); 5] {
    [
        (Request::Write, write),
        (Request::Get(Level::Linearizable), linearizable),
        (Request::Get(BOUNDED), bounded),
        (Request::Get(Level::Session), session),
        (Request::Get(Level::Eventual), eventual),
    ]
}

pub(super) const ONE_GROUP: Suite = Suite {
    name: "puts and gets",
    groups: 1,
    mixes: &[
        Mix { name: "read-heavy", per_second: &one_key([3, 12, 4, 4, 7]), busy_zone: 0 },
        Mix { name: "write-heavy", per_second: &one_key([8, 3, 3, 3, 3]), busy_zone: 1 },
    ],
};

pub(super) const SEVERAL_GROUPS: Suite = Suite {
    name: "transactions and scans",
    groups: 3,
    mixes: &[
        Mix {
            name: "transfers",
            per_second: &[(Request::TransactionRead, 3), (Request::Commit, 3), (Request::CrossGroupCommit, 3)],
            busy_zone: 0,
        },
        Mix { name: "scans", per_second: &[(Request::Scan, 4), (Request::BatchGet, 4)], busy_zone: 1 },
    ],
};

/// The used fields of `fulcrum advise -o json`.
#[derive(Deserialize)]
struct Advice {
    obstacle: Option<String>,
    choices: Vec<Choice>,
    faster: Vec<usize>,
    is_reliable: bool,
}

#[derive(Deserialize)]
struct Choice {
    mode: Mode,
    primary_zone: Option<String>,
    is_present: bool,
    latency_ms: BTreeMap<String, BTreeMap<String, f64>>,
    command: Option<String>,
}

impl Choice {
    fn name(&self) -> String {
        self.primary_zone.as_ref().map_or_else(|| self.mode.to_string(), |zone| format!("{}-{zone}", self.mode))
    }

    fn keyspace(&self, suite: &Suite) -> String {
        format!("{}-{}", self.name(), suite.groups)
    }

    fn cells(&self, mix: &Mix, latencies: &Latencies) -> Vec<Row> {
        let cells = latencies.iter().map(|((zone, request), times)| {
            let zone = zone_name(*zone);
            let request = request.name();
            let predicted = self.latency_ms.get(&zone).and_then(|of_zone| of_zone.get(request)).copied();
            let name = format!("{}, {}, {request} from {zone}", mix.name, self.name());
            LATENCY.cell(&name, predicted, median(times.clone()), &format!("{} requests", times.len()))
        });
        cells.collect()
    }
}

/// Measures each choice for `length`, with each mix.
pub(super) async fn compare(site: &Site, suite: &Suite, length: Duration) -> Result<[Measure; 2]> {
    let mut predictions = Vec::new();
    let mut rankings = Vec::new();
    let mut applied = BTreeSet::new();
    for mix in suite.mixes {
        eprintln!("measuring the choices for {} ...", mix.name);
        let advice = ask(site, suite, mix).await?;
        let new = advice.choices.iter().filter(|choice| applied.insert(choice.name()));
        try_join_all(new.map(|choice| apply(site, suite, mix, choice))).await?;

        let mut means = Vec::new();
        for choice in &advice.choices {
            let latencies = load(site, suite, mix, &choice.keyspace(suite), choice.mode, length).await?;
            predictions.extend(choice.cells(mix, &latencies));
            means.push(mean_of_medians(&latencies));
        }
        rankings.push(ranking(mix, &advice, &means).context("the advice lacks the present choice")?);
    }
    Ok([
        Measure { name: format!("{}, median within 15 % or 2 ms", suite.name), percent_min: 90.0, cells: predictions },
        Measure {
            name: format!("{}, advice within 10 % of the fastest", suite.name),
            percent_min: 100.0,
            cells: rankings,
        },
    ])
}

fn present_spec(site: &Site, suite: &Suite) -> KeyspaceSpec {
    let primary_zone = (suite.groups == 1).then(|| zone_name(site.topology.client_zones[0]));
    KeyspaceSpec { primary_zone, ..scenario::spec(Mode::Sync, REPLICAS, suite.groups) }
}

/// Sends the mix to a new keyspace, and saves the advice as text and as JSON.
async fn ask(site: &Site, suite: &Suite, mix: &Mix) -> Result<Advice> {
    write_rows(&scenario::keyspace_with(site.processes.client(), mix.name, present_spec(site, suite)).await?).await?;
    load(site, suite, mix, mix.name, Mode::Sync, OBSERVE_FOR).await?;

    let save = async |format: &str, extension: &str| {
        let output = site.run(&format!("fulcrum advise {} -v -o {format}", mix.name)).await?;
        std::fs::write(site.out.join(mix.name).with_extension(extension), &output)?;
        anyhow::Ok(output)
    };
    save("table", "txt").await?;
    let json = save("json", "json").await?;
    let advice: Advice = serde_json::from_str(&json).context("cannot decode the advice")?;
    if let Some(obstacle) = advice.obstacle {
        bail!("the cluster gives no advice: {obstacle}");
    }
    Ok(advice)
}

/// Creates a keyspace with the name of the choice, and runs the printed command on it. Waits for its effect.
async fn apply(site: &Site, suite: &Suite, mix: &Mix, choice: &Choice) -> Result<()> {
    let client = site.processes.client();
    let name = choice.keyspace(suite);
    if choice.mode == Mode::Leaderless {
        return write_rows(&scenario::keyspace(client, &name, choice.mode, REPLICAS, suite.groups).await?).await;
    }

    write_rows(&scenario::keyspace_with(client, &name, present_spec(site, suite)).await?).await?;
    let keys = Keys::probe(&client.keyspace(&name), suite.groups).await?;
    if let Some(command) = &choice.command {
        site.run(&command.replace(mix.name, &name)).await?;
    }
    until_ready(&name, async || {
        sleep(Duration::from_millis(200)).await;
        for client in site.clients.values() {
            for key in keys.one_per_group() {
                let receipt = client.keyspace(&name).put(key, "").await.map_err(annotate)?.receipt;
                let is_placed = choice.primary_zone.is_none() || receipt.zone == choice.primary_zone;
                ensure!(receipt.mode == choice.mode && is_placed, "a write got {receipt:?}");
            }
        }
        let groups = client.admin().status(Some(&name)).await?.groups;
        ensure!(groups.iter().all(scenario::is_healthy), "a replica is not in sync");
        Ok(())
    })
    .await
}

/// Sends the mix at random times, so the rate does not depend on the latency. Each zone has one session.
async fn load(site: &Site, suite: &Suite, mix: &Mix, name: &str, mode: Mode, length: Duration) -> Result<Latencies> {
    let keys = &Keys::probe(&site.processes.client().keyspace(name), suite.groups).await?;
    let mut requests = FuturesUnordered::new();
    for (index, &zone) in site.topology.client_zones.iter().enumerate() {
        let client = &site.clients[&zone];
        let keyspace = client.keyspace(name).in_session(&Session::default());
        let factor = if index == mix.busy_zone { 2 } else { 1 };
        for &(request, per_second) in mix.per_second.iter().filter(|(request, _)| request.exists_in(mode)) {
            let count = (length * per_second * factor).as_secs_f64().ceil() as usize;
            let clones = std::iter::repeat_n(keyspace.clone(), count);
            requests.extend(clones.enumerate().map(|(number, keyspace)| async move {
                sleep(length.mul_f64(fastrand::f64())).await;
                let begun = Instant::now();
                request.send(client, &keyspace, mode, keys.pair(number)).await.map_err(annotate)?;
                anyhow::Ok(((zone, request), begun.elapsed().as_secs_f64() * 1e3))
            }));
        }
    }

    let mut latencies = Latencies::new();
    while let Some((cell, time)) = requests.try_next().await? {
        latencies.entry(cell).or_default().push(time);
    }
    Ok(latencies)
}

/// Weights each median by its number of requests.
fn mean_of_medians(latencies: &Latencies) -> f64 {
    let sum: f64 = latencies.values().map(|times| median(times.clone()) * times.len() as f64).sum();
    sum / latencies.values().map(Vec::len).sum::<usize>() as f64
}

/// Compares the advised choice with the fastest linearizable one. `means` has the measured latency of each choice.
fn ranking(mix: &Mix, advice: &Advice, means: &[f64]) -> Option<Row> {
    let measured = || advice.choices.iter().zip(means);
    let present = advice.choices.iter().position(|choice| choice.is_present)?;
    let (advised, advised_ms) = measured().nth(advice.faster.first().copied().unwrap_or(present))?;
    let strict = measured().filter(|(choice, _)| choice.mode.is_strict());
    let (fastest, fastest_ms) = strict.min_by(|one, other| one.1.total_cmp(other.1))?;

    let name =
        format!("{}, advised {}", mix.name, if advice.is_reliable { advised.name() } else { "nothing".to_owned() });
    let detail = format!("{advised_ms:.1} ms; the fastest is {} with {fastest_ms:.1} ms", fastest.name());
    let percent = 100.0 * (advised_ms / fastest_ms - 1.0).abs();
    Some(Row::new(&name, percent, "%", detail).bar(Bar::AtMost(SLOWER_PERCENT_MAX)))
}
