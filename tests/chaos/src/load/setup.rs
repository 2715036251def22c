//! Prepares a run: creates its keyspaces and finds keys in each of their groups.
//!
//! The receipt of a read shows which group a key belongs to. The history of each key starts with the first write that
//! this module makes.

use super::LoadKeyspace;
use super::lists::ListKeyspace;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use fulcrum_client::{Client, Keyspace};
use fulcrum_lab::checked_load::bank::{Account, Bank};
use fulcrum_lab::checked_load::health::create_keyspaces;
use fulcrum_lab::checked_load::leaderless;
use fulcrum_lab::checked_load::mirrors::Mirrors;
use fulcrum_lab::checked_load::whole_reads::WholeReads;
use fulcrum_lab::checked_load::{ClientRecords, LoadContext, PlacedKey, RecordingClient, spec};
use fulcrum_types::{GroupId, Mode};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Number of hot keys per group.
const HOT: usize = 8;
const ACCOUNTS: usize = 4;
/// Maximum number of candidate keys to try while searching for enough keys in every group.
const TRIED: u64 = 4_000;
const WITHIN: Duration = Duration::from_secs(20);

/// Everything that was created for a run.
pub struct LoadSetup {
    /// The keyspaces for probes and clients.
    pub all: Vec<Arc<LoadKeyspace>>,
    /// The bank with its accounts.
    pub bank: Arc<Bank>,
    /// The batches and scans beside transactions.
    pub whole_reads: Arc<WholeReads>,
    /// The reads of mirrors, and the writes of their keys.
    pub mirrors: Arc<Mirrors>,
    /// The keyspaces with lists.
    pub shelves: Arc<Vec<ListKeyspace>>,
    /// Names of the `leaderless` keyspaces.
    pub leaderless: Vec<String>,
    /// Names of all keyspaces, to drop them after the run.
    pub names: Vec<String>,
    /// The records of the initial writes, made before the load starts.
    pub records: ClientRecords,
}

/// The ordered keyspaces of a run: name prefix, replication mode and number of groups. If `mode` is given, all have
/// this mode.
fn keyspaces(mode: Option<Mode>) -> [(&'static str, Mode, u32); 3] {
    let [first, second] = [Mode::Sync, Mode::Async].map(|usual| mode.unwrap_or(usual));
    [("first", first, 4), ("second", second, 3), ("bank", first, 3)]
}

/// Creates the keyspaces, keys and accounts of a run.
///
/// # Errors
/// The cluster rejects a request, or its groups do not become ready.
pub async fn prepare(
    client: &Client,
    context: &Arc<LoadContext>,
    tag: &str,
    mode: Option<Mode>,
    replicas: u32,
) -> Result<LoadSetup> {
    let keyspaces = keyspaces(mode.filter(|mode| *mode == Mode::Sync || mode.is_voting()));
    let ordered = keyspaces.map(|(kind, mode, groups)| (format!("{kind}-{tag}"), spec(mode, groups, replicas)));
    let mut specs = ordered.to_vec();
    if mode == Some(Mode::Leaderless) {
        specs.extend(leaderless::keyspaces(tag, replicas));
    }
    let ids = create_keyspaces(client, &specs).await?;
    let names: Vec<String> = specs.into_iter().map(|(name, _)| name).collect();
    let plant_in = |place: usize, each| {
        let (_, mode, groups) = keyspaces[place];
        plant(context, client.keyspace(&names[place]).within(WITHIN), mode, groups, each)
    };
    let (first, second, (bank, _)) = tokio::try_join!(plant_in(0, HOT), plant_in(1, HOT), plant_in(2, ACCOUNTS))?;
    let (mut all, mut records) = (Vec::new(), ClientRecords::default());
    for (ground, planted) in [first, second] {
        records.join(planted);
        all.push(Arc::new(ground));
    }
    let account = |place: PlacedKey| Account { keyspace: names[2].clone(), id: ids[2], key: place.key };
    let bank = Bank::open(client, context.clone(), bank.keys.into_iter().map(account).collect()).await?;
    let shelves = Arc::new([0, 2].map(|place| ListKeyspace { keyspace: names[place].clone(), id: ids[place] }).into());
    let whole_reads = WholeReads::new(context.clone(), &names[2], ids[2]);
    let mirrors = Mirrors::new(context.clone(), &names[2], keyspaces[2].1);
    Ok(LoadSetup {
        all,
        bank,
        whole_reads,
        mirrors,
        shelves,
        leaderless: names[ordered.len()..].to_vec(),
        names,
        records,
    })
}

/// Writes new keys until every group has enough of them.
async fn plant(
    context: &Arc<LoadContext>,
    keyspace: Keyspace,
    mode: Mode,
    groups: u32,
    each: usize,
) -> Result<(LoadKeyspace, ClientRecords)> {
    let name = keyspace.name().to_owned();
    let mut recorder = RecordingClient::new(context.clone(), keyspace.clone());
    let mut found: BTreeMap<GroupId, Vec<PlacedKey>> = BTreeMap::new();
    for number in 0..TRIED {
        if found.len() == groups as usize && found.values().all(|keys| keys.len() > each) {
            break;
        }
        let key = Bytes::from(format!("key/{number:04}"));
        let unknown = PlacedKey { key: key.clone(), group: GroupId(0) };
        if recorder.put(&unknown).await.is_none() {
            bail!("the new keyspace {name} does not accept writes");
        }
        let got = keyspace.get(&key).await.with_context(|| format!("cannot read from {name}"))?;
        let group = got.receipt.group;
        found.entry(group).or_default().push(PlacedKey { key, group });
    }
    if found.len() < groups as usize {
        bail!("{name}: found keys for only {} of {groups} groups", found.len());
    }
    let mut records = recorder.finish();
    // Exclude these writes from the measurements, because the load has not started yet.
    records.samples.clear();
    let mut ground = LoadKeyspace { name, mode, keys: Vec::new(), probes: Vec::new() };
    for mut keys in found.into_values() {
        ground.probes.extend(keys.pop());
        ground.keys.extend(keys.into_iter().take(each));
    }
    Ok((ground, records))
}
