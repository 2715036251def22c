//! Prepares a run: creates its keyspaces and finds keys in each of their groups.
//!
//! The receipt of a read shows which group a key belongs to. The history of each key starts with the first write that
//! this module makes.

use super::bank::{Account, OPENING};
use super::lists::ListKeyspace;
use super::{ClientRecords, LoadContext, LoadKeyspace, OperationKind, PlacedKey, RecordingClient, WriteKind};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec};
use fulcrum_types::{GroupId, KeyspaceId, Mode};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Number of hot keys per group.
const HOT: usize = 8;
const ACCOUNTS: usize = 4;
/// Maximum number of candidate keys to try while searching for enough keys in every group.
const TRIED: u64 = 4_000;
const WITHIN: Duration = Duration::from_secs(20);
const READY_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Everything that was created for a run.
pub struct LoadSetup {
    /// The keyspaces for probes and clients.
    pub all: Vec<Arc<LoadKeyspace>>,
    /// The accounts of the bank.
    pub accounts: Arc<Vec<Account>>,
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

/// The options of a keyspace with this mode, number of groups and replication factor.
#[must_use]
pub fn spec(mode: Mode, groups: u32, replicas: u32) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(mode.name().to_owned()),
        replication_factor: Some(replicas),
        groups: Some(groups),
        ..KeyspaceSpec::default()
    }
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
    let keyspaces = keyspaces(mode.filter(|mode| mode.is_ordered()));
    let admin = client.admin();
    let mut grounds = LoadSetup {
        all: Vec::new(),
        accounts: Arc::default(),
        shelves: Arc::default(),
        leaderless: Vec::new(),
        names: Vec::new(),
        records: ClientRecords::default(),
    };
    let mut ids: Vec<KeyspaceId> = Vec::new();
    for (kind, mode, groups) in keyspaces {
        let name = format!("{kind}-{tag}");
        let made = admin.create_keyspace(&name, spec(mode, groups, replicas)).await;
        let made = made.with_context(|| format!("cannot create keyspace {name}"))?;
        ids.push(made.id);
        grounds.names.push(name);
    }
    if mode == Some(Mode::Leaderless) {
        grounds.leaderless = super::leaderless::create(client, tag, replicas).await?;
        grounds.names.extend(grounds.leaderless.clone());
    }
    until_ready(client, &grounds.names).await?;
    for (place, (_, mode, groups)) in keyspaces[..2].iter().enumerate() {
        let name = &grounds.names[place];
        let keyspace = client.keyspace(name).within(WITHIN);
        let (ground, records) = plant(context, keyspace, *mode, *groups, HOT).await?;
        grounds.records.join(records);
        grounds.all.push(Arc::new(ground));
    }
    let keyspace = client.keyspace(&grounds.names[2]).within(WITHIN);
    let (_, mode, groups) = keyspaces[2];
    let (bank, _) = plant(context, keyspace, mode, groups, ACCOUNTS).await?;
    grounds.accounts = Arc::new(open(client, &bank, ids[2]).await?);
    let shelf = |place: usize| ListKeyspace { keyspace: grounds.names[place].clone(), id: ids[place] };
    grounds.shelves = Arc::new([0, 2].map(shelf).into());
    Ok(grounds)
}

async fn until_ready(client: &Client, names: &[String]) -> Result<()> {
    let ready = async {
        loop {
            let status = client.admin().status(None).await?;
            let mut ours = status.groups.iter().filter(|group| names.contains(&group.keyspace));
            if ours.all(|group| group.ready && group.in_sync.len() == group.replicas.len()) {
                return Ok::<(), fulcrum_client::Error>(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    match tokio::time::timeout(READY_WITHIN, ready).await {
        Ok(ended) => ended.context("cannot read the status of the new groups"),
        Err(_) => bail!("the new groups are not ready after {} s", READY_WITHIN.as_secs()),
    }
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
    let mut recorder = RecordingClient::new(context.clone(), keyspace.clone(), "setup".to_owned());
    let mut found: BTreeMap<GroupId, Vec<PlacedKey>> = BTreeMap::new();
    for number in 0..TRIED {
        if found.len() == groups as usize && found.values().all(|keys| keys.len() > each) {
            break;
        }
        let key = Bytes::from(format!("key/{number:04}"));
        let unknown = PlacedKey { key: key.clone(), group: GroupId(0) };
        if recorder.write(&unknown, WriteKind::Put).await.is_none() {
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
    records.samples.retain(|sample| sample.kind == OperationKind::Read);
    let mut ground = LoadKeyspace { name, mode, keys: Vec::new(), probes: Vec::new() };
    for mut keys in found.into_values() {
        ground.probes.extend(keys.pop());
        ground.keys.extend(keys.into_iter().take(each));
    }
    Ok((ground, records))
}

async fn open(client: &Client, bank: &LoadKeyspace, id: KeyspaceId) -> Result<Vec<Account>> {
    let account = |place: &PlacedKey| Account { keyspace: bank.name.clone(), id, place: place.clone() };
    let accounts: Vec<Account> = bank.keys.iter().map(account).collect();
    let opening = accounts.iter().fold(client.commit(), |opening, account| {
        opening.put(&account.keyspace, &account.place.key, OPENING.to_string())
    });
    let opened = opening.await.context("cannot open the accounts")?;
    match opened.committed() {
        true => Ok(accounts),
        false => bail!("the transaction that opens the accounts did not commit"),
    }
}
