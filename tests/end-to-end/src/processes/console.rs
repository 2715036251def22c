//! The web console of a router process.

use crate::processes::support::{World, announced, probe};
use fulcrum_test_support::async_http::{self, Request};

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_router_serves_the_console_as_configured_and_has_no_lab() {
    let mut world = World::new();
    world.gate_settings = vec![
        ("FULCRUM__ROUTER__CONSOLE_LISTEN", "127.0.0.1:0"),
        ("FULCRUM__ROUTER__CONSOLE_VALUES", "false"),
        ("FULCRUM__ROUTER__CONSOLE_HOSTS", "db.example.com, fulcrum.test"),
    ];
    world.start_router();
    let console = announced(world.router(), "console");

    let request = Request::get("/").header("host", "fulcrum.test");
    assert_eq!(async_http::send(console.parse().unwrap(), request, "").await.unwrap().status, 200);
    assert!(probe(&console, "/api/keys?keyspace=a").1.contains("VALUES_HIDDEN"));
    for path in ["nodes/1", "links", "metadata", "load", "heal", "scenarios/lose-a-write", "write"] {
        assert_eq!(probe(&console, &format!("/lab/{path}")).0, 404, "{path}");
    }
}
