//! Compares the metrics of stale reads and of the visibility delay with what clients observe, in all five modes.
//!
//! Each key has one writer, which writes 1, 2, 3 and so on. That number is the version, which `leaderless` lacks.
//! Each comparison has new keyspaces, so that the metrics and the clients cover the same requests.

use super::metrics::Metrics;
use super::{Measure, REPLICAS, Site, Tolerance, ZONES};
use crate::cluster::zones::{Zone, zone_name};
use crate::report::{Row, median};
use crate::scenario::{self, annotate, balance};
use anyhow::{Result, ensure};
use fulcrum_checker::{Call, ClientLog, Facts, History, ObservedValue, Outcome, ValueId, staleness};
use fulcrum_client::{Keyspace, KeyspaceSpec, Level, Mode};
use fulcrum_types::{ClientId, Index, Receipt};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

const STALE_SHARE: Tolerance = Tolerance { share: 0.2, absolute: 1.0, unit: "points" };
const VISIBILITY: Tolerance = Tolerance { share: 0.2, absolute: 3.0, unit: "ms" };
/// With fewer samples, a metric reads as unknown.
const SAMPLES_MIN: f64 = 20.0;

const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];
const WEAK_LEVELS: [Level; 3] = [Level::Bounded(Duration::from_secs(10)), Level::Session, Level::Eventual];
const HOT_KEY: &str = "hot";
const WRITE_PAUSE_MAX: Duration = Duration::from_millis(30);
const READ_PAUSE_MAX: Duration = Duration::from_millis(60);
/// For each keyspace and writer.
const POLLED_WRITES: usize = 31;
const POLL_EVERY: Duration = Duration::from_millis(1);
const VISIBLE_WITHIN: Duration = Duration::from_secs(10);
/// Time for the routers to complete their last samples.
const SETTLE_FOR: Duration = Duration::from_secs(1);

/// Creates a keyspace in each mode, and returns their names. `leaderless` has quorums of 1, for more stale reads.
async fn create_keyspaces(site: &Site, prefix: &str) -> Result<Vec<String>> {
    let create = async |mode: Mode| {
        let name = format!("{prefix}-{mode}");
        let spec = scenario::spec(mode, REPLICAS, 1);
        let spec = match mode {
            Mode::Leaderless => KeyspaceSpec { write_quorum: Some(1), read_quorum: Some(1), ..spec },
            _ => KeyspaceSpec { primary_zone: Some(zone_name(site.topology.client_zones[0])), ..spec },
        };
        scenario::keyspace_with(site.processes.client(), &name, spec).await?;
        Ok(name)
    };
    try_join_all(MODES.map(create)).await
}

/// Returns the number in a key, or 0 before its first write.
async fn read(keyspace: &Keyspace, key: &str, level: Level) -> Result<(u64, Receipt)> {
    let got = keyspace.get(key).at(level).await.map_err(annotate)?;
    let number = got.value.map_or(Ok(0), |value| balance(Some(&value.value[..])))?;
    Ok((u64::try_from(number)?, got.receipt))
}

/// Writes one key beside the primary, and reads it through the routers of the two other zones.
pub(super) async fn compare_stale_reads(site: &Site, length: Duration) -> Result<Measure> {
    eprintln!("measuring stale reads ...");
    let names = create_keyspaces(site, "stale").await?;
    let begun = Instant::now();
    let clients = names.iter().map(|name| try_join_all(ZONES.map(|zone| record(site, name, zone, begun, length))));
    let logs = try_join_all(clients).await?;

    sleep(SETTLE_FOR).await;
    let metrics = Metrics::scrape(site, &ZONES).await?;
    let cells = names.iter().zip(logs).map(|(name, logs)| stale_share(name, &History::merge(logs), &metrics)).collect();
    Ok(Measure { name: "share of stale reads within a fifth or 1 point".to_owned(), percent_min: 100.0, cells })
}

/// Runs the writer or the reader of a zone.
async fn record(site: &Site, name: &str, zone: Zone, begun: Instant, length: Duration) -> Result<ClientLog> {
    let keyspace = site.clients[&zone].keyspace(name);
    let now = || begun.elapsed().as_nanos() as u64;
    let mut log = ClientLog::new(ClientId(zone));
    while begun.elapsed() < length {
        if zone == site.topology.client_zones[0] {
            let number = log.len() as u64 + 1;
            let ticket = log.begin(now(), HOT_KEY.into(), Call::Put(ValueId(number)));
            keyspace.put(HOT_KEY, number.to_string()).await.map_err(annotate)?;
            log.end(ticket, now(), Outcome::Written { version: Some(Index(number)) }, None);
            sleep(WRITE_PAUSE_MAX.mul_f64(fastrand::f64())).await;
        } else {
            let level = WEAK_LEVELS[fastrand::usize(..WEAK_LEVELS.len())];
            let ticket = log.begin(now(), HOT_KEY.into(), Call::Get(level));
            let (number, receipt) = read(&keyspace, HOT_KEY, level).await?;
            let seen = ObservedValue::Present { value: ValueId(number), version: Some(Index(number)) };
            log.end(ticket, now(), Outcome::Read(seen), Some(Facts::from(&receipt)));
            sleep(READ_PAUSE_MAX.mul_f64(fastrand::f64())).await;
        }
    }
    Ok(log)
}

fn stale_share(name: &str, history: &History, metrics: &Metrics) -> Row {
    let levels = staleness::check(history, &BTreeMap::new()).levels;
    let reads: usize = levels.values().map(|level| level.reads).sum();
    let stale: usize = levels.values().map(|level| level.stale).sum();

    let count = |freshness| metrics.sum("weak_reads_total", &[("keyspace", name), ("freshness", freshness)]);
    let samples = metrics.sum("read_samples_total", &[("keyspace", name)]);
    let reported = (samples >= SAMPLES_MIN).then(|| 100.0 * count("stale") / (count("stale") + count("current")));
    let basis = format!("{samples} samples of {reads} reads, {:.0} reads unknown", count("unknown").abs());
    STALE_SHARE.cell(&format!("{name}, % of the weak reads"), reported, 100.0 * stale as f64 / reads as f64, &basis)
}

/// Writes beside the primary and in the zone nearest to it. Each of the two routers has its own cells.
pub(super) async fn compare_visibility(site: &Site) -> Result<Measure> {
    eprintln!("measuring the visibility delay ...");
    let names = create_keyspaces(site, "visible").await?;
    let mut zones = ZONES;
    zones.sort_by_key(|zone| site.topology.round_trips.between(site.topology.client_zones[0], *zone));
    let cells = try_join_all(zones[..2].iter().map(|zone| visibility_from(site, &names, *zone))).await?;
    Ok(Measure {
        name: "median visibility delay within 20 % or 3 ms".to_owned(),
        percent_min: 100.0,
        cells: cells.concat(),
    })
}

/// Writes to the keyspaces in turn, and polls all zones after each write.
async fn visibility_from(site: &Site, names: &[String], writer: Zone) -> Result<Vec<Row>> {
    let key = zone_name(writer);
    let mut delays: BTreeMap<(&str, Zone), Vec<Delay>> = BTreeMap::new();
    for (number, name) in (1..).zip(names.iter().cycle()).take(POLLED_WRITES * names.len()) {
        site.clients[&writer].keyspace(name).put(&key, format!("{number}")).await.map_err(annotate)?;
        let acknowledged = Instant::now();
        let polls = ZONES.map(|zone| poll(site.clients[&zone].keyspace(name), &key, number, acknowledged));
        for (zone, delay) in ZONES.into_iter().zip(try_join_all(polls).await?) {
            delays.entry((name, zone)).or_default().push(delay);
        }
    }

    sleep(SETTLE_FOR).await;
    let metrics = Metrics::scrape(site, &[writer]).await?;
    let cells = delays.into_iter().map(|((name, zone), delays)| {
        let zone = zone_name(zone);
        let labels = [("keyspace", name), ("zone", &zone)];
        let samples = metrics.sum("visibility_delay_seconds_count", &labels);
        let reported = metrics.median_ms("visibility_delay_seconds", &labels).filter(|_| samples >= SAMPLES_MIN);
        let polled = median(delays.iter().map(|delay| delay.min_ms.midpoint(delay.max_ms)).collect());
        let error = median(delays.iter().map(|delay| (delay.max_ms - delay.min_ms) / 2.0).collect());
        let basis = format!("{samples} samples of {} writes, polled to ± {error:.1} ms", delays.len());
        VISIBILITY.cell(&format!("{name}, written in {key}, read in {zone}"), reported, polled, &basis)
    });
    Ok(cells.collect())
}

/// The times of the last read that missed a write and of the first that saw it, since the acknowledgement.
struct Delay {
    min_ms: f64,
    max_ms: f64,
}

/// Reads until the key has this number. A read counts when it is sent, because a `leaderless` replica holds back
/// its response until the value is durable.
async fn poll(keyspace: Keyspace, key: &str, number: u64, acknowledged: Instant) -> Result<Delay> {
    let mut ticks = interval(POLL_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut min_ms = 0.0;
    loop {
        let sent = acknowledged.elapsed();
        ensure!(sent < VISIBLE_WITHIN, "a write to {} is not visible after {VISIBLE_WITHIN:?}", keyspace.name());
        let (seen, _) = read(&keyspace, key, Level::Eventual).await?;
        let read_ms = sent.as_secs_f64() * 1e3;
        if seen == number {
            return Ok(Delay { min_ms, max_ms: read_ms });
        }
        min_ms = read_ms;
        ticks.tick().await;
    }
}
