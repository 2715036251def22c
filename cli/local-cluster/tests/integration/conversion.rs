//! Changes between the ordered modes and `leaderless`, while clients use the keyspace.

use crate::scale_load::{FIXED, LIMIT, NAME, Scene, scan_fixed, until};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Error, Keyspace, KeyspaceSpec, Level, Mode, Resolution, Row, Session};
use fulcrum_types::RequestError;
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const KEYS_PER_WRITER: usize = 40;

fn to_mode(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(mode.to_string()),
        ..KeyspaceSpec::default()
    }
}

async fn until_changed(scene: &Scene, mode: Mode) {
    until("the mode has changed", async || {
        let keyspace = scene.client.admin().show_keyspace(NAME).await.unwrap();
        (keyspace.becoming.is_none() && keyspace.options.mode == mode).then_some(())
    })
    .await;
}

async fn change(scene: &Scene, mode: Mode) {
    scene.client.admin().alter_keyspace(NAME, to_mode(mode)).await.unwrap();
    until_changed(scene, mode).await;
}

fn without_versions(rows: &[Row]) -> Vec<(&Bytes, &Bytes, u64)> {
    let rows = rows.iter();
    rows.map(|row| (&row.key, &row.value.value, row.value.expires_at_ms))
        .collect()
}

/// Overwrites and deletes its own keys. Each read must return exactly the last acknowledged write. Returns the number
/// of writes.
async fn write(keyspace: Keyspace, name: &'static str, stop: Arc<AtomicBool>) -> usize {
    let mut ledger: Vec<Option<Bytes>> = vec![None; KEYS_PER_WRITER];
    let mut last_round = usize::MAX;
    for round in 0.. {
        let number = round % KEYS_PER_WRITER;
        let key = format!("{name}/{number}");
        let found = keyspace.get(&key).await.unwrap().value.map(|found| found.value);
        assert_eq!(found, ledger[number], "{key} in round {round}");
        if stop.load(Ordering::Relaxed) {
            last_round = last_round.min(round + KEYS_PER_WRITER);
        }
        if round == last_round {
            break;
        }
        ledger[number] = (round % 7 > 0).then(|| round.to_string().into());
        match &ledger[number] {
            Some(value) => keyspace.put(&key, value).await.unwrap(),
            None => keyspace.delete(&key).await.unwrap(),
        };
        sleep(Duration::from_millis(15)).await;
    }
    last_round
}

async fn scan(keyspace: Keyspace, fixed: Vec<Row>, stop: Arc<AtomicBool>) -> usize {
    loop {
        let is_last = stop.load(Ordering::Relaxed);
        assert!(without_versions(&scan_fixed(&keyspace).await) == without_versions(&fixed));
        if is_last {
            return 0;
        }
        sleep(Duration::from_millis(400)).await;
    }
}

#[tokio::test]
async fn a_ledger_survives_sync_to_leaderless_a_scale_and_raft() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let config = Config::new(scene.cluster.router_address().to_string()).deadline(LIMIT);
    let smart = Client::connect_smart(config).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = vec![tokio::spawn(scan(
        scene.orders.clone(),
        scene.fixed.clone(),
        stop.clone(),
    ))];
    for (name, client) in [("plain", &scene.client), ("smart", &smart)] {
        let keyspace = client.keyspace(NAME).in_session(&Session::new()).at(Level::Session);
        tasks.push(tokio::spawn(write(keyspace, name, stop.clone())));
    }
    let mut events = pin!(scene.client.keyspace(NAME).watch().prefix(FIXED).events());
    events.try_next().await.unwrap();

    change(&scene, Mode::Leaderless).await;
    let ended = timeout(LIMIT, async {
        loop {
            if let Err(error) = events.try_next().await {
                return error;
            }
        }
    });
    let ended = ended.await.unwrap();
    assert!(
        matches!(ended, Error::Request(RequestError::NotInMode { .. })),
        "{ended}"
    );
    scene.scale(2).await;
    change(&scene, Mode::Raft).await;

    stop.store(true, Ordering::Relaxed);
    let writes: usize = try_join_all(tasks).await.unwrap().into_iter().sum();
    println!("{writes} writes were checked");
    let transactions = scene.client.transactions();
    let committed = transactions.run(|transaction| async move {
        transaction.put(NAME, "last", "1");
        Ok::<(), Error>(())
    });
    assert!(committed.await.unwrap().committed());
    scene.client.admin().drop_keyspace(NAME).await.unwrap();
}

#[tokio::test]
async fn a_change_to_an_ordered_mode_names_the_keys_with_siblings_or_keeps_their_latest_values() {
    let scene = Scene::new(3, Mode::Leaderless, 1).await;
    for value in ["first", "second"] {
        scene.orders.put("cart", value).blind().await.unwrap();
        // Two writes in the same millisecond would have no defined order.
        sleep(Duration::from_millis(5)).await;
    }
    let admin = scene.client.admin();
    let rejected = admin
        .alter_keyspace(NAME, to_mode(Mode::Sync))
        .await
        .unwrap_err()
        .to_string();
    assert!(rejected.contains("siblings: 'cart';"), "{rejected}");
    assert_eq!(admin.show_keyspace(NAME).await.unwrap().becoming, None);
    let resolved = admin.alter_keyspace_resolving(NAME, to_mode(Mode::Sync), Resolution::LastWriterWins);
    resolved.await.unwrap();
    until_changed(&scene, Mode::Sync).await;
    let found = scene.client.keyspace(NAME).get("cart").await.unwrap();
    assert_eq!(
        (found.value.unwrap().value, found.receipt.achieved),
        ("second".into(), Level::Linearizable)
    );
}
