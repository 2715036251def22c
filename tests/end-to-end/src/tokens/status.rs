//! What the status tells an administrator and a tenant about problems, routers, hot keys and clients.

use super::world::{TIMEOUT, World};
use fulcrum_api::task;
use fulcrum_client::{Client, ClusterStatus, Config, Token};
use fulcrum_test_support::eventually;

async fn status_for(client: &Client) -> ClusterStatus {
    client.admin().status_with_verdict(None).await.unwrap()
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn hot_keys_need_the_read_right_and_clients_need_an_administrator_of_the_cluster() {
    let mut world = World::new().await;
    let root = world.client(&world.root).await;
    let reader = world.client(&world.token("reader", &["*:read"]).await).await;
    let tenant = world.client(&world.token("tenant", &["a:admin", "b:write"]).await).await;

    // The load passes through another router than the requests for the status.
    let token = Token::new(&world.token("flooder", &["b:read"]).await).unwrap();
    let second = world.cluster.add_router().await.unwrap();
    let flooder = Client::connect(Config::new(second.to_string()).token(token).deadline(TIMEOUT)).await.unwrap();
    eventually!("the status names the key and its client", {
        task::try_join_all((0..50).map(|_| async { flooder.keyspace("b").get("secret").await })).await.unwrap();
        let status = status_for(&root).await;
        let clients = status.clients.unwrap();
        let is_named =
            clients.tokens.first().is_some_and(|token| token.name == "flooder" && token.requests_per_second > 4);
        is_named && clients.addresses[0].name == "127.0.0.1" && !status.hot_keys.is_empty()
    });

    let of_tenant = status_for(&tenant).await;
    let of_reader = status_for(&reader).await;
    assert_eq!(of_reader.hot_keys[0].key, "secret");
    assert_eq!(of_tenant.hot_keys, []);
    for (status, groups) in [(of_tenant, " 2 groups"), (of_reader, " 4 groups")] {
        assert!(status.verdict.unwrap().headline.contains(groups));
        assert_eq!(status.clients, None);
        assert_eq!(Vec::from_iter(status.routers.iter().map(|router| router.requests_per_second)), [None, None]);
    }

    world.cluster.crash_router(second).await;
    eventually!("the verdict names the dead router", {
        let problems = status_for(&root).await.verdict.unwrap().problems;
        problems.iter().any(|problem| problem.id == "router-silent" && problem.what.contains(&second.to_string()))
    });
}
