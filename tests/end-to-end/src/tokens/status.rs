//! What the status tells an administrator and a tenant about problems, routers, hot keys and clients.

use super::world::{TIMEOUT, World, channel};
use fulcrum_api::task;
use fulcrum_api::wire::v1::{self, kv_client::KvClient};
use fulcrum_client::{Client, ClusterStatus, Config, Token};
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;

async fn status_for(client: &Client) -> ClusterStatus {
    client.admin().status_with_verdict(None).await.unwrap()
}

#[fulcrum_sim_hosts::test]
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

/// The texts of the problems of one kind.
async fn problems(client: &Client, id: &str) -> Vec<String> {
    let all = status_for(client).await.verdict.unwrap().problems;
    all.into_iter().filter(|problem| problem.id == id).map(|problem| problem.what).collect()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_verdict_names_crashes_a_wrong_clock_and_the_problems_of_another_router() {
    let mut world = World::new().await;
    let root = world.client(&world.root).await;
    let tenant = world.client(&world.token("tenant", &["a:read"]).await).await;

    for _ in 0..3 {
        world.cluster.crash_node(NodeId(2)).await;
        world.cluster.restart_node(NodeId(2)).await.unwrap();
        world.cluster.stop_node(NodeId(3)).await.unwrap();
        world.cluster.restart_node(NodeId(3)).await.unwrap();
    }
    eventually!("all nodes answer", problems(&root, "process-down").await.is_empty());
    assert_eq!(problems(&root, "process-crashes").await, ["n2 has crashed 3 times in the last 30 minutes."]);

    assert_eq!(problems(&root, "clock-off").await, [""; 0]);
    world.cluster.node_faults(NodeId(1)).unwrap().shift_wall_clock(-600_000);
    assert_eq!(problems(&root, "clock-off").await, ["The clock of n1 is 10 minutes behind the router's."]);

    let second = world.cluster.add_router().await.unwrap();
    let mut stranger = KvClient::new(channel(second, None));
    eventually!("the first router names the rejections of the second", {
        for _ in 0..10 {
            stranger.get(v1::GetRequest::default()).await.unwrap_err();
        }
        problems(&root, "calls-rejected").await.iter().any(|what| what.contains(&second.to_string()))
    });
    assert_eq!(problems(&tenant, "calls-rejected").await, [""; 0]);
}

#[fulcrum_sim_hosts::test]
async fn a_tenant_learns_which_zones_may_fail_only_for_its_keyspaces() {
    let mut world = World::new().await;
    for zone in ["x", "y"] {
        world.cluster.add_node(Some(zone)).await.unwrap();
    }
    let tenant = world.client(&world.token("of-a", &["a:read"]).await).await.admin();
    assert_eq!(Vec::from_iter(tenant.status(None).await.unwrap().survival.into_keys()), ["a"]);
}
