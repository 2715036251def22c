//! Compares every kind of key in the store with a golden file. `shard-node/src/own_cluster.rs` adds a node's own keys.

use super::*;
use crate::{TokenRecord, cluster_name};
use fulcrum_api::secret::{SecretHash, TokenId};
use fulcrum_api::wire::internal::GroupLosses;
use fulcrum_placement::PlacementTimeouts;
use fulcrum_test_support::encodings::Encodings;

const TTL: Duration = Duration::from_secs(10);

/// Writes each kind of key that a cluster has while its store is not rolled back.
async fn fill(metadata: &EmbeddedMetadata, keys: &Keys) {
    cluster_name::reserve(metadata, &cluster()).await.unwrap();
    let store = ClusterStore::open(Arc::new(metadata.clone()), cluster()).await.unwrap();
    let lease = store.register_node(NODE, NodeInfo::new("127.0.0.1:1"), TTL).await.unwrap();
    store.register_process("router", TTL).await.unwrap();
    store.record_disk_version(NODE, 5).await.unwrap();
    store.create_keyspace("orders", KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 1) }).await.unwrap();

    store.lead_placement(NODE, lease).await.unwrap();
    store.set_placement_settings(&PlacementTimeouts::default()).await.unwrap();
    store.set_drained(NODE, true).await.unwrap();
    store.reserve_stop(&BTreeSet::from([NODE]), TTL, Revision::ABSENT).await.unwrap();

    let hash = SecretHash::PLACEHOLDER;
    let grants = vec!["orders:read".parse().unwrap()];
    let token = TokenRecord { name: "app".into(), hash, grants, created_ms: 0, expires_ms: None };
    store.tokens().create(TokenId(1), token, 0).await.unwrap();
    store.record_verified_backup(6).await.unwrap();
    let losses = GroupLosses { keyspace: 7, ..GroupLosses::default() };
    store.losses().replace(GroupId(1), Revision::ABSENT, Some(&losses)).await.unwrap();

    metadata.txn(Vec::new(), vec![Op::put(keys.canary(NODE), "8")]).await.unwrap();
    let retire = retire_canary(metadata, &keys.root, NODE).await.unwrap().unwrap();
    metadata.txn(Vec::new(), vec![retire]).await.unwrap();
}

#[tokio::test]
async fn keys_match_the_golden_file() {
    let metadata = EmbeddedMetadata::in_memory(cluster(), Arc::new(ManualClock::default()));
    let keys = Keys::of(&cluster());
    fill(&metadata, &keys).await;
    saved::save(&metadata, &keys, &StoreCopy::default(), "reason", Revision(9), None).await.unwrap();
    let mark = metadata.get(&keys.mark()).await.unwrap().unwrap();
    let copy_id = serde_json::from_slice::<serde_json::Value>(&mark.value).unwrap()["id"].as_u64().unwrap();

    let mut golden = Encodings::default();
    for entry in metadata.list("/").await.unwrap().entries {
        let key = entry.key.replace(&format!("{copy_id:016x}"), "COPY");
        let lease = if entry.lease.is_some() { ", with a lease" } else { "" };
        // `testdata` has the values of `format`. Here they would depend on the release and on its defaults.
        let value = match crate::format::decode::<serde::de::IgnoredAny>(&entry.key, &entry.value) {
            Ok(_) => "JSON".to_owned(),
            Err(_) => entry.value.escape_ascii().to_string().replace(&copy_id.to_string(), "COPY"),
        };
        golden = golden.with_text(&format!("{key}{lease}"), &value);
    }
    golden
        .with_text("claim of a directory", &keys.claim(NODE))
        .with_text("instance", &keys.cluster_instance())
        .with_text("reports of a rollback", &keys.reports())
        .with_text("change during a rollback", &keys.overlay_key(&keys.claim(NODE)).unwrap())
        .with_text("running repair", &keys.repairing())
        .with_text("count of repairs", &keys.repairs())
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "keys");
}
