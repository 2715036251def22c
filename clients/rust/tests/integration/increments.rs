//! Tests that the client applies an increment at most once, without knowing the mode of the keyspace in advance.

use crate::support::{Reaction, connected};
use fulcrum_client::{Client, Error, RequestError, WriteResult};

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

#[fulcrum_sim_hosts::test]
async fn an_ordered_increment_with_a_lost_response_is_retried() {
    for is_pipelined in IS_PIPELINED {
        let (fake, client) = connected().await;
        fake.react([Reaction::Lose]);
        assert_eq!(add(&client, is_pipelined).await.unwrap().counter(), Some(1));
        assert_eq!(fake.with(|state| (state.requests, state.counter)), (2, 1));
    }
}

#[fulcrum_sim_hosts::test]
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
