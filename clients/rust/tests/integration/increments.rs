//! Tests that the client applies an increment at most once, without knowing the mode of the keyspace in advance.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_client::{Client, Config, Error, RequestError, WriteResult};

/// The ways to send a write: directly, or in a pipeline.
const IS_PIPELINED: [bool; 2] = [false, true];

async fn add(client: &Client, is_pipelined: bool) -> Result<WriteResult, Error> {
    let keyspace = client.keyspace("k");
    if is_pipelined {
        keyspace.increment("n", 1).submit(&client.pipeline()).await?.await
    } else {
        keyspace.increment("n", 1).await
    }
}

#[tokio::test]
async fn an_ordered_increment_with_a_lost_response_is_retried() {
    for is_pipelined in IS_PIPELINED {
        let (fake, client) = connected().await;
        fake.react([Reaction::Lose]);
        assert_eq!(add(&client, is_pipelined).await.unwrap().counter(), Some(1));
        assert_eq!(fake.with(|state| (state.requests, state.counter)), (2, 1));
    }
}

#[tokio::test]
async fn a_leaderless_increment_is_retried_only_if_it_was_not_applied() {
    for is_pipelined in IS_PIPELINED {
        let (fake, client) = connected().await;
        fake.with(|state| state.is_leaderless = true);
        // The client asks for the mode before the first increment.
        for expected in [1, 2] {
            fake.react([Reaction::Refuse(RequestError::Overloaded), Reaction::Lose]);
            let error = add(&client, is_pipelined).await.unwrap_err();
            assert!(matches!(&error, Error::Unknown { write, .. } if !write.can_be_looked_up()), "{error}");
            assert_eq!(fake.with(|state| state.counter), expected);
        }
        assert_eq!(add(&client, is_pipelined).await.unwrap().counter(), Some(3));
    }
}

#[tokio::test]
async fn a_smart_client_does_not_send_a_lost_increment_to_another_server() {
    for is_pipelined in IS_PIPELINED {
        let servers = [FakeServer::new(99), FakeServer::new(1), FakeServer::new(2)];
        let nodes = [(1, servers[1].start().await), (2, servers[2].start().await)];
        for server in &servers {
            server.with(|state| state.is_leaderless = true);
            server.react([Reaction::Lose]);
        }
        servers[0].publish(1, &nodes, 1);
        let router = servers[0].start().await.to_string();
        let client = Client::connect_smart(Config::new(router)).await.unwrap();
        assert!(matches!(add(&client, is_pipelined).await, Err(Error::Unknown { .. })));
        let counters = servers.map(|server| server.with(|state| state.counter));
        assert!(matches!(counters, [0, 1, 0] | [0, 0, 1]), "{counters:?}");
    }
}
