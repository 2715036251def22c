//! Clients that read, put, conditionally put and delete a few hot keys. Each client reads at one of the consistency
//! levels that the keyspace supports.

use super::LoadKeyspace;
use fulcrum_checker::{Call, Condition, ValueId};
use fulcrum_client::{Keyspace, Level, Mode, Version, WriteResult};
use fulcrum_lab::recorded::{BOUND, ClientRecords, LoadContext, PlacedKey, RecordingClient, sleep_about};
use fulcrum_types::Index;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Average pause between a response and the next request.
const PAUSE: Duration = Duration::from_millis(12);
/// Pause after an error. Errors can return immediately, and without a pause the client would flood a failing cluster.
const AFTER_FAILURE: Duration = Duration::from_millis(40);

/// Sends requests until the load ends.
pub async fn client(
    context: Arc<LoadContext>,
    keyspace: Keyspace,
    ground: Arc<LoadKeyspace>,
    number: u64,
) -> ClientRecords {
    let mut rng = context.rng(number);
    let levels = levels(ground.mode);
    let level = levels[usize::try_from(number).unwrap_or(0) % levels.len()];
    let mut recorder = RecordingClient::new(context.clone(), keyspace);
    let mut versions: BTreeMap<usize, Option<Version>> = BTreeMap::new();
    while !context.is_over() {
        let at = rng.usize(..ground.keys.len());
        let place = &ground.keys[at];
        let version = match rng.u8(..100) {
            0..50 => recorder.read(place, level).await.map(|got| got.value.map(|value| value.version)),
            50..80 => recorder.put(place).await.map(|written| written.version()),
            80..95 => {
                let expected = versions.get(&at).copied().flatten();
                compare_and_set(&mut recorder, place, expected).await.map(|written| written.version())
            }
            _ => recorder.write(place, Call::Delete, |keyspace| keyspace.delete(&place.key)).await.map(|_| None),
        };
        match version {
            Some(version) => {
                versions.insert(at, version);
                sleep_about(PAUSE, &mut rng).await;
            }
            None => tokio::time::sleep(AFTER_FAILURE).await,
        }
    }
    recorder.finish()
}

/// Writes a key if it still has the version `expected`. With `None`, writes it if it has no value.
async fn compare_and_set(
    recorder: &mut RecordingClient,
    place: &PlacedKey,
    expected: Option<Version>,
) -> Option<WriteResult> {
    let value = recorder.next_value();
    let condition = expected.map_or(Condition::Absent, |version| Condition::VersionIs(Index(version.0)));
    let call = Call::CompareAndSet { condition, value: Some(ValueId::of(&value)) };
    let written = recorder.write(place, call, |keyspace| match expected {
        Some(version) => keyspace.compare_and_set(&place.key, version, value),
        None => keyspace.put(&place.key, value).only_if(fulcrum_client::Condition::Absent),
    });
    written.await
}

/// The consistency levels that clients use. `async` keyspaces do not support linearizable reads.
fn levels(mode: Mode) -> &'static [Level] {
    const WEAKER: [Level; 3] = [Level::Bounded(BOUND), Level::Session, Level::Eventual];
    const ALL: [Level; 4] = [Level::Linearizable, WEAKER[0], WEAKER[1], WEAKER[2]];
    if mode.may_lose_writes() { &WEAKER } else { &ALL }
}
