//! The web console of a router process.

use crate::processes::support::{World, probe, until};

#[tokio::test]
async fn a_router_serves_the_console_as_configured_and_has_no_lab() {
    let Some(mut world) = World::new().await else { return };
    world.gate_settings = vec![
        ("FULCRUM__ROUTER__CONSOLE_LISTEN", "127.0.0.1:0"),
        ("FULCRUM__ROUTER__CONSOLE_VALUES", "false"),
        // `probe` sends the host name `x`.
        ("FULCRUM__ROUTER__CONSOLE_HOSTS", "db.example.com, x"),
    ];
    world.add_router();
    let router = world.router.as_ref().unwrap();
    let mut announced = None;
    until("the router serves", || {
        announced = router.serves();
        announced.is_some()
    })
    .await;
    let console = announced.unwrap()["console"].as_str().unwrap().to_owned();

    assert_eq!(probe(&console, "/").0, 200);
    assert!(probe(&console, "/api/keys?keyspace=a").1.contains("VALUES_HIDDEN"));
    for path in ["nodes/1", "links", "metadata", "load", "heal", "scenarios/lose-a-write", "write"] {
        assert_eq!(probe(&console, &format!("/lab/{path}")).0, 404, "{path}");
    }
}
