//! The latency of gets, writes and commits across zones, and the share of local reads beside writes.

use super::{QUIET_KEY, Routers, compared, is_served_locally};
use crate::Plan;
use crate::cluster::floors::times_ms;
use crate::cluster::processes::Processes;
use crate::cluster::zones::{A, C, zone_name};
use crate::report::{Bar, Row, median};
use crate::scenario::{self, REPLICAS, annotate};
use anyhow::{Result, bail, ensure};
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level, Mode, Session};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The keyspace with read leases.
const LOCAL: &str = "local";
/// The keyspace without them.
const BASELINE: &str = "baseline";
/// The zones of the [`Routers`].
const ZONES: [char; 2] = ['b', 'c'];
const DIRTY_KEY: u64 = 1;
/// Keys from this number up are written and never read.
const OTHER_KEYS: u64 = 2;
const SAMPLES_PER_ROUND: u32 = 5;
/// Several writes at this interval are in flight at any time, so their key is always dirty.
const DIRTY_WRITE_EVERY: Duration = Duration::from_millis(25);
/// 200 writes per second.
const OTHER_WRITE_EVERY: Duration = Duration::from_millis(5);
const READ_EVERY: Duration = Duration::from_millis(20);
const READS_PER_ROUND: u32 = 50;
const IN_FLIGHT_MAX: usize = 256;

const ABOVE_EVENTUAL_MS_MAX: f64 = 2.0;
const ABOVE_BASELINE_MS_MAX: f64 = 3.0;
const LOCAL_PERCENT_MIN: f64 = 95.0;

/// Measures all requests, and drops their keyspaces.
pub(super) async fn measure(processes: &mut Processes, routers: &Routers, plan: Plan) -> Result<Vec<Row>> {
    let from_c = processes.connect_from(C).await?;
    let client = processes.client();
    let in_a = [create(client, LOCAL, Mode::Sync).await?, create(client, BASELINE, Mode::Sync).await?];
    let samples = plan.rounds * SAMPLES_PER_ROUND;

    let mut rows = Vec::new();
    for (place, zone) in ZONES.into_iter().enumerate() {
        eprintln!("measuring from zone {zone} ...");
        let far = [routers.local[place].keyspace(LOCAL), routers.baseline[place].keyspace(BASELINE)];
        let from_zone = async {
            rows.push(quiet_gets(zone, &far, samples).await?);
            rows.extend(local_shares(zone, &far[0], &in_a[0], plan.rounds * READS_PER_ROUND).await?);
            rows.push(dirty_gets(zone, &far, &in_a, samples).await?);
            rows.push(writes(zone, &far, samples).await?);
            Ok(())
        };
        routers.with_leases(LOCAL, Box::pin(from_zone)).await?;
    }
    rows.push(routers.with_leases(LOCAL, writes('a', &in_a, samples)).await?);

    for mode in [Mode::Raft, Mode::Sync] {
        eprintln!("measuring commits in {mode} ...");
        rows.push(commits(mode, [&from_c, &routers.local[1]], samples).await?);
    }
    for keyspace in client.admin().list_keyspaces().await? {
        client.admin().force_drop_keyspace(&keyspace.name).await?;
    }
    Ok(rows)
}

/// Creates a keyspace with one group, and writes the keys that the gets use.
async fn create(client: &Client, name: &str, mode: Mode) -> Result<Keyspace> {
    let spec = KeyspaceSpec { primary_zone: Some(zone_name(A)), ..scenario::spec(mode, REPLICAS, 1) };
    let keyspace = scenario::keyspace_with(client, name, spec).await?;
    scenario::fill(&keyspace, OTHER_KEYS).await?;
    Ok(keyspace)
}

async fn quiet_gets(zone: char, [local, baseline]: &[Keyspace; 2], samples: u32) -> Result<Row> {
    let keyspaces = [local.clone(), local.clone().at(Level::Eventual), baseline.clone()];
    let [local_ms, eventual_ms, baseline_ms] =
        medians_ms(&keyspaces, samples, async |keyspace| scenario::get(keyspace, QUIET_KEY).await).await?;
    let baselines = format!("without local reads: {baseline_ms:.1} ms; eventual");
    Ok(compared(&format!("linearizable get from {zone}"), [local_ms, eventual_ms], &baselines, ABOVE_EVENTUAL_MS_MAX))
}

/// Reads at a fixed rate beside writes to other keys, so that a period without a lease counts with all its reads.
async fn local_shares(zone: char, far: &Keyspace, in_a: &Keyspace, reads: u32) -> Result<Vec<Row>> {
    let in_session = far.clone().in_session(&Session::new());
    let share = async |keyspace: &Keyspace, tokens: &str| {
        let gets = at_rate(READ_EVERY, reads, async || is_served_locally(keyspace, QUIET_KEY).await).await?;
        let local = gets.into_iter().filter(|is_local| *is_local).count();
        let name = format!("local share in {zone}, {tokens} session tokens");
        let detail = format!("of {reads} gets, beside 200 writes/s");
        anyhow::Ok(
            Row::new(&name, 100.0 * local as f64 / f64::from(reads), "%", detail).bar(Bar::AtLeast(LOCAL_PERCENT_MIN)),
        )
    };

    // The session writes too, so its token keeps naming a recent position.
    put_other_key(&in_session).await?;
    let write = async || put_other_key(if fastrand::bool() { in_a } else { &in_session }).await;
    beside(OTHER_WRITE_EVERY, write, try_join_all([share(far, "without"), share(&in_session, "with")])).await
}

async fn dirty_gets(zone: char, far: &[Keyspace; 2], in_a: &[Keyspace; 2], samples: u32) -> Result<Row> {
    let write = async || {
        let puts = in_a.iter().map(|keyspace| scenario::put(keyspace, DIRTY_KEY, scenario::value()));
        try_join_all(puts).await.map(drop)
    };
    let gets = medians_ms(far, samples, async |keyspace| scenario::get(keyspace, DIRTY_KEY).await);
    let times = beside(DIRTY_WRITE_EVERY, write, gets).await?;
    Ok(compared(&format!("get of a dirty key from {zone}"), times, "without local reads", ABOVE_BASELINE_MS_MAX))
}

async fn writes(zone: char, keyspaces: &[Keyspace; 2], samples: u32) -> Result<Row> {
    let times = medians_ms(keyspaces, samples, put_other_key).await?;
    Ok(compared(&format!("write from {zone}"), times, "without local reads", ABOVE_BASELINE_MS_MAX))
}

/// Commits a write to each of two groups. Both `clients` are in zone c, and the router of the first is in zone a.
async fn commits(mode: Mode, clients: [&Client; 2], samples: u32) -> Result<Row> {
    let [first, second] = ["first", "second"].map(|name| format!("{mode}-{name}"));
    tokio::try_join!(create(clients[1], &first, mode), create(clients[1], &second, mode))?;
    let times = medians_ms(&clients, samples, async |client| {
        let key = scenario::key(fastrand::u64(OTHER_KEYS..));
        let commit = client.commit().put(first.as_str(), &key, "1").put(second.as_str(), &key, "1");
        ensure!(commit.await.map_err(annotate)?.committed(), "a commit of new keys was aborted");
        Ok(())
    });
    Ok(compared(&format!("{mode} commit from c, router in a"), times.await?, "router in c", 0.0))
}

async fn put_other_key(keyspace: &Keyspace) -> Result<()> {
    scenario::put(keyspace, fastrand::u64(OTHER_KEYS..), scenario::value()).await
}

/// Returns the median latency of a request to each target. The targets take turns.
async fn medians_ms<T, const N: usize>(
    targets: &[T; N],
    samples: u32,
    request: impl AsyncFn(&T) -> Result<()>,
) -> Result<[f64; N]> {
    let times = times_ms(samples * N as u32, async |number| request(&targets[number as usize % N]).await).await?;
    Ok(std::array::from_fn(|place| median(times.iter().copied().skip(place).step_by(N).collect())))
}

/// Starts `count` requests at a fixed interval, and returns their results.
async fn at_rate<T>(interval: Duration, count: u32, request: impl AsyncFn() -> Result<T>) -> Result<Vec<T>> {
    let begun = Instant::now();
    let ticks = stream::iter(0..count).then(|number| sleep_until(begun + interval * number));
    ticks.map(|()| request()).buffer_unordered(IN_FLIGHT_MAX).try_collect().await
}

/// Runs `work` beside writes at a fixed interval.
async fn beside<T>(
    interval: Duration,
    write: impl AsyncFn() -> Result<()>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        result = work => result,
        Err(error) = at_rate(interval, u32::MAX, write) => bail!("a write beside the gets failed: {error}"),
    }
}
