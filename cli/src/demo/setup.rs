//! Creates the keyspaces and imports the data set into each. The import is logged as the start of the history for the
//! checkers.

use super::load::now;
use super::plan::{MODES, keyspace_of, spec_of};
use crate::exit::CliError;
use crate::loader::{BatchAttempt, LoadOptions, LoadedValues, NumberedRecord, load};
use crate::records::KeyValueRecord;
use crate::render::ProgressDisplay;
use fulcrum_checker::{Call, ClientLog, Facts, Outcome, ValueId};
use fulcrum_client::{Client, Error, KeyspaceSpec, WriteOutcome};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{ClientId, GroupId, Index, KeyspaceId, Mode, Receipt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;

/// Client id of the import in the history. The clients of the load have ids from 1.
pub(super) const IMPORTER: ClientId = ClientId(0);
const READY_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Creates the keyspaces of the load.
pub(super) async fn create_keyspaces(client: &Client) -> Result<(), CliError> {
    create_and_wait(client, MODES.map(|mode| (keyspace_of(mode), spec_of(mode)))).await
}

/// Creates keyspaces and waits until every group has a primary that serves requests.
pub(super) async fn create_and_wait<const N: usize>(
    client: &Client,
    keyspaces: [(&str, KeyspaceSpec); N],
) -> Result<(), CliError> {
    let admin = client.admin();
    for (name, spec) in keyspaces {
        let created = admin.create_keyspace(name, spec).await;
        created.map_err(|error| CliError::client("cannot create the keyspaces", &error))?;
    }
    let ready = async {
        loop {
            let status = admin.status(None).await?;
            if status.groups.iter().all(|group| group.ready) {
                return Ok::<(), Error>(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    match tokio::time::timeout(READY_WITHIN, ready).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(CliError::client("cannot read the status of the shard groups", &error)),
        Err(_) => Err(CliError::new(
            crate::exit::Exit::Unreachable,
            "NOT_READY",
            "the shard groups are not ready",
            format!("some have no serving primary after {} s", READY_WITHIN.as_secs()),
        )),
    }
}

/// Maps keys to shard groups, to find the receipt for each record of a batch.
struct GroupLookup {
    map: Arc<ClusterMap>,
    keyspace: KeyspaceId,
}

impl GroupLookup {
    fn group_of(&self, key: &[u8]) -> Option<GroupId> {
        self.map.group_of(self.keyspace, key)
    }
}

/// Imports all records into the keyspace with this mode. Returns the log of the import.
pub(super) async fn import(
    client: &Client,
    map: Arc<ClusterMap>,
    mode: Mode,
    records: &[KeyValueRecord],
    progress: &Arc<ProgressDisplay>,
) -> Result<ClientLog, CliError> {
    let name = keyspace_of(mode);
    let what = format!("cannot import into '{name}'");
    let keyspace = map.keyspace_by_name(name).map(|keyspace| keyspace.id);
    let keyspace = keyspace.ok_or_else(|| CliError::file(&what, "the keyspace is not in the cluster map"))?;
    let groups = GroupLookup { map, keyspace };
    let log = Arc::new(Mutex::new(ClientLog::new(IMPORTER)));
    let (sender, source) = mpsc::channel(4096);
    let all = records.to_vec();
    let feeding = tokio::spawn(async move {
        for (line, record) in (1..).zip(all) {
            if sender.send(NumberedRecord { line, record }).await.is_err() {
                return;
            }
        }
    });
    let (writing, shown) = (Arc::clone(&log), Arc::clone(progress));
    let observe = move |attempt: &BatchAttempt<'_>| {
        write_down(&mut writing.lock().unwrap_or_else(PoisonError::into_inner), attempt, &groups);
        shown.add(attempt.answer.as_ref().map_or(0, |_| attempt.records.len() as u64));
    };
    let options = LoadOptions { batch: 256, parallel: 8, values: LoadedValues::Single };
    let loaded = load(&client.keyspace(name), source, options, observe, |_| true).await;
    feeding.abort();
    if let Some(refused) = loaded.refused.first() {
        return Err(CliError::client(what, &refused.error));
    }
    let log = log.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(log.clone())
}

/// Logs each record of a batch as a separate operation. Records of the same group share a receipt.
fn write_down(log: &mut ClientLog, attempt: &BatchAttempt<'_>, groups: &GroupLookup) {
    let receipts: BTreeMap<GroupId, &Receipt> = match attempt.answer {
        Ok(written) => written.receipts.iter().map(|receipt| (receipt.group, receipt)).collect(),
        Err(_) => BTreeMap::new(),
    };
    for (place, numbered) in attempt.records.iter().enumerate() {
        let KeyValueRecord { key, value, .. } = &numbered.record;
        let ticket = log.begin(attempt.began.0, key.clone(), Call::Put(ValueId::of(value)));
        let outcome = match attempt.answer {
            Ok(written) => match written.items.get(place) {
                Some(Ok(WriteOutcome::Applied { version, .. })) => Outcome::Written { version: Some(Index(version.0)) },
                Some(Ok(WriteOutcome::ConditionFailed { .. })) => Outcome::Failed,
                Some(Err(error)) if Error::Request(error.clone()).nothing_applied() => Outcome::Failed,
                _ => Outcome::Unknown,
            },
            Err(error) if error.nothing_applied() => Outcome::Failed,
            Err(_) => Outcome::Unknown,
        };
        let facts = groups.group_of(key).and_then(|group| receipts.get(&group)).map(|receipt| {
            let mut facts = Facts::from(*receipt);
            if let Outcome::Written { version: Some(version) } = outcome {
                facts.position.index = version;
            }
            facts
        });
        let facts = facts.filter(|_| matches!(outcome, Outcome::Written { .. }));
        log.end(ticket, attempt.ended.0.max(attempt.began.0), outcome, facts);
    }
}

/// Returns a seed that differs between runs.
pub(super) fn fresh_seed() -> u64 {
    now() % 1_000_000
}
