//! Runs the scenarios of a released Rust package against the router in `FULCRUM_ROUTER`.
//!
//! `cargo xtask upgrade` copies this file to `clients/rust/tests` of the release's source. The release's runner stays
//! unchanged. It was written for a simulated cluster, so this file supplies real time and real sockets under its names.

extern crate self as fulcrum_test_support;
extern crate tokio as fulcrum_simulator;

#[path = "../../../tests/end-to-end/src/in_process/client_scenarios.rs"]
mod client_scenarios;
#[path = "../../../tests/support/src/wait.rs"]
mod wait;

mod support {
    use crate::wait::TIMEOUT;
    use fulcrum_client::{Client, Config, KeyspaceSpec};
    use std::net::SocketAddr;
    use tonic::transport::Channel;

    pub struct Cluster(SocketAddr);

    impl Cluster {
        pub fn router_address(&self) -> SocketAddr {
            self.0
        }
    }

    pub async fn start(_nodes: u64) -> Cluster {
        Cluster(std::env::var("FULCRUM_ROUTER").unwrap().parse().unwrap())
    }

    pub async fn connect(cluster: &Cluster) -> Client {
        Client::connect(Config::new(cluster.0.to_string()).deadline(TIMEOUT)).await.unwrap()
    }

    pub fn channel(address: SocketAddr) -> Channel {
        Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy()
    }

    pub async fn create(client: &Client, name: &str, mode: &str, groups: u32) {
        let spec = KeyspaceSpec { mode: Some(mode.to_owned()), groups: Some(groups), ..KeyspaceSpec::default() };
        client.admin().create_keyspace(name, spec).await.unwrap();
    }
}
