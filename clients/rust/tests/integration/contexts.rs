//! Tests which causal context a put gets if its caller supplies none.

use crate::support::{Reaction, connected};
use fulcrum_client::{Error, Pipeline, Write, WriteResult};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::{Conflicts, Mode};

/// Sends a write directly, or in a pipeline.
async fn send(write: Write<'_>, pipeline: Option<&Pipeline>) -> Result<WriteResult, Error> {
    match pipeline {
        Some(pipeline) => write.submit(pipeline).await.unwrap().await,
        None => write.await,
    }
}

#[fulcrum_sim_hosts::test]
async fn a_put_reads_its_context_only_if_the_client_knows_none() {
    for is_pipelined in [false, true] {
        let (fake, client) = connected().await;
        let pipeline = client.pipeline();
        // Each step has the mode, the key, the context that the server accepts, and the number of requests.
        for (is_leaderless, key, context, requests) in [
            (true, "a", "read 1", 2),
            (true, "a", "write 1", 1),
            (true, "b", "read 2", 2),
            // An ordered keyspace has replaced the leaderless one.
            (false, "a", "", 3),
            (false, "b", "", 1),
        ] {
            fake.with(|state| (state.is_leaderless, state.requests) = (is_leaderless, 0));
            let keyspace = client.keyspace("k");
            let written = send(keyspace.put(key, "v"), is_pipelined.then_some(&pipeline)).await;
            assert!(written.unwrap().applied());
            let seen = fake.with(|state| (std::mem::take(&mut state.contexts), state.requests));
            assert_eq!(seen, (vec![context.into()], requests), "pipelined: {is_pipelined}");
        }
    }
}

#[fulcrum_sim_hosts::test]
async fn a_put_fails_if_a_leaderless_keyspace_has_replaced_the_ordered_one() {
    for is_pipelined in [false, true] {
        let (fake, client) = connected().await;
        let (keyspace, pipeline) = (client.keyspace("k"), client.pipeline());
        keyspace.put("a", "1").await.unwrap();
        fake.with(|state| state.is_leaderless = true);
        let written = send(keyspace.put("a", "2"), is_pipelined.then_some(&pipeline)).await;
        let error = written.unwrap_err().to_string();
        assert!(error.contains("created again as leaderless"), "{error}");
        keyspace.put("a", "2").await.unwrap();
        assert_ne!(fake.with(|state| state.contexts.pop()).unwrap(), "");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_lost_put_without_siblings_is_repeated_only_if_write_quorums_overlap() {
    for is_pipelined in [false, true] {
        let (fake, client) = connected().await;
        // The keyspace is created again for each quorum, and the client stays.
        for write_quorum in [2, 1, 2] {
            let options = KeyspaceOptions {
                conflicts: Conflicts::LastWriterWins,
                replication_factor: 3,
                write_quorum,
                ..KeyspaceOptions::of(Mode::Leaderless, 1)
            };
            fake.with(|state| (state.is_leaderless, state.options, state.requests) = (true, Some(options), 0));
            fake.react([Reaction::Lose]);
            let (keyspace, pipeline) = (client.keyspace("k"), client.pipeline());
            let written = send(keyspace.put("a", "v").blind(), is_pipelined.then_some(&pipeline)).await;
            assert_eq!(matches!(written, Err(Error::Unknown { .. })), write_quorum == 1, "{written:?}");
            assert_eq!(fake.with(|state| state.requests), write_quorum as usize);
        }
    }
}
