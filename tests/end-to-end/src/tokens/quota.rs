//! The rights that protect the quota and the zones of a keyspace.

use super::world::World;
use fulcrum_client::KeyspaceSpec;

#[fulcrum_sim_hosts::test]
async fn only_an_administrator_of_the_cluster_lifts_a_quota() {
    let world = World::new().await;
    let root = world.client(&world.root).await.admin();
    let tenant = world.client(&world.token("of-a", &["a:admin"]).await).await.admin();
    let quota = |bytes| KeyspaceSpec { max_bytes: Some(bytes), ..KeyspaceSpec::default() };
    root.alter_keyspace("a", quota(2_000)).await.unwrap();
    tenant.alter_keyspace("a", quota(1_000)).await.unwrap();

    let more_replicas = KeyspaceSpec { replication_factor: Some(5), ..KeyspaceSpec::default() };
    for spec in [quota(1_001), quota(0), more_replicas] {
        assert_eq!(tenant.alter_keyspace("a", spec).await.unwrap_err().code(), "PERMISSION_DENIED");
    }
    assert_eq!(tenant.drop_keyspace("a").await.unwrap_err().code(), "PERMISSION_DENIED");

    root.alter_keyspace("b", quota(7)).await.unwrap();
    assert_eq!(tenant.status(None).await.unwrap().quotas, [("a".to_owned(), 1_000)].into());
    root.alter_keyspace("a", quota(0)).await.unwrap();
    tenant.drop_keyspace("a").await.unwrap();
}

#[fulcrum_sim_hosts::test]
async fn only_an_administrator_of_the_cluster_chooses_the_zones() {
    let mut world = World::new().await;
    world.cluster.add_node(Some("eu")).await.unwrap();
    let root = world.client(&world.root).await.admin();
    let tenant = world.client(&world.token("of-c", &["c:admin"]).await).await.admin();
    let listing =
        |zones: &str| KeyspaceSpec { zones: Some(zones.into()), replication_factor: Some(1), ..Default::default() };

    assert_eq!(tenant.create_keyspace("c", listing("eu")).await.unwrap_err().code(), "PERMISSION_DENIED");
    root.create_keyspace("c", listing("eu")).await.unwrap();
    tenant.alter_keyspace("c", listing("eu")).await.unwrap();
    for zones in ["", "e*"] {
        assert_eq!(tenant.alter_keyspace("c", listing(zones)).await.unwrap_err().code(), "PERMISSION_DENIED");
    }
    assert_eq!(tenant.drop_keyspace("c").await.unwrap_err().code(), "PERMISSION_DENIED");

    // A tenant that repeats the old list does not undo a concurrent change.
    for (old, new) in [("eu", "e*"), ("e*", "eu")] {
        let (_, changed) =
            tokio::join!(tenant.alter_keyspace("c", listing(old)), root.alter_keyspace("c", listing(new)));
        changed.unwrap();
        assert_eq!(root.show_keyspace("c").await.unwrap().options.zones.to_string(), new);
    }
}
