//! Measures a full cluster map against a real etcd.
//!
//! ```text
//! cargo run --release -p fulcrum-metadata-etcd --features testing --example full_map
//! ```
//!
//! Arguments: groups per keyspace (default 8) and total number of groups (default 10,000). No replicas run.

use fulcrum_common::metadata::{ClusterEvent, ClusterStore, Metadata};
use fulcrum_common::{ClusterId, KeyspaceOptions, NodeInfo};
use fulcrum_metadata_etcd::testing::Etcd;
use fulcrum_types::{MapVersion, Mode, NodeId};
use futures::StreamExt;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(3600);
/// Number of keyspaces to create between two lines of output.
const STEP: u32 = 100;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1).map(|argument| argument.parse::<u32>());
    let each = arguments.next().transpose()?.unwrap_or(8);
    let total = arguments.next().transpose()?.unwrap_or(10_000);
    let etcd = Etcd::start().await.ok_or("etcd not found; set FULCRUM_ETCD to its path")?;
    let metadata = Arc::new(etcd.metadata());
    let store = ClusterStore::open(metadata.clone(), ClusterId::new("test")?).await?;
    for node in 1..=3 {
        let info = NodeInfo::new(format!("127.0.0.1:{}", 7000 + node));
        store.register_node(NodeId(node), info, TTL).await?;
    }
    let mut seen = follow(&store);
    let options = KeyspaceOptions { groups: each, ..KeyspaceOptions::of(Mode::Sync, 3) };
    let mut slowest = Duration::ZERO;
    for i in 0..total / each {
        let began = Instant::now();
        let (_, map) = store.create_keyspace(&format!("keyspace-{i}"), options.clone()).await?;
        let created = began.elapsed();
        seen.wait_for(|version| *version >= map.version()).await?;
        slowest = slowest.max(began.elapsed());
        if i % STEP == 0 || i + 1 == total / each {
            println!(
                "at {} groups: keyspace created in {created:?}, reported by the watch after {:?}",
                map.groups().len(),
                began.elapsed()
            );
        }
    }
    println!("longest time to create a keyspace and see it in the watch: {slowest:?}");
    report(&store, &*metadata).await
}

/// Publishes the version of the newest map that a watch has delivered.
fn follow(store: &ClusterStore) -> watch::Receiver<MapVersion> {
    let (newest, seen) = watch::channel(MapVersion::ZERO);
    let mut events = store.watch();
    tokio::spawn(async move {
        while let Some(event) = events.next().await {
            if let ClusterEvent::Map(map) = event {
                newest.send_replace(map.version());
            }
        }
    });
    seen
}

async fn report(store: &ClusterStore, metadata: &dyn Metadata) -> Result<(), Box<dyn Error>> {
    let all = metadata.list("").await?.entries;
    let bytes_of = |part: &str| -> usize {
        let found = all.iter().filter(|kv| kv.key.contains(part));
        found.map(|kv| kv.key.len() + kv.value.len()).sum()
    };
    println!("map: {} bytes, configurations: {} bytes", bytes_of("/map"), bytes_of("/groups/"));
    let began = Instant::now();
    let map = store.load_map().await?;
    println!("load_map: {:?}", began.elapsed());
    let began = Instant::now();
    store.placement_view().await?;
    println!("placement_view: {:?}", began.elapsed());
    let began = Instant::now();
    let mut events = store.watch();
    for _ in 0..=map.groups().len() {
        events.next().await.ok_or("the watch ended early")?;
    }
    println!("a new watch received all configurations in {:?}", began.elapsed());
    let began = Instant::now();
    store.drop_keyspace("keyspace-0").await?;
    println!("drop_keyspace: {:?}", began.elapsed());
    Ok(())
}
