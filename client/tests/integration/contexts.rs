//! Tests which causal context a put gets if its caller supplies none, while the keyspace changes its mode.

use crate::support::connected;
use fulcrum_types::{Mutation, WriteOp, WriteOutcome};

#[tokio::test]
async fn a_put_reads_its_context_only_if_the_client_knows_none() {
    for is_pipelined in [false, true] {
        let (fake, client) = connected().await;
        let pipeline = client.pipeline();
        // Each step has the mode, the key, the context that the server accepts, and the number of requests.
        for (is_leaderless, key, context, requests) in [
            (false, "a", "", 1),
            (true, "a", "read 1", 3),
            (true, "a", "write 2", 1),
            (true, "b", "read 2", if is_pipelined { 3 } else { 2 }),
            (false, "a", "", 3),
            (false, "b", "", 1),
        ] {
            fake.with(|state| (state.is_leaderless, state.requests) = (is_leaderless, 0));
            let keyspace = client.keyspace("k");
            let written = match is_pipelined {
                true => keyspace.put(key, "v").submit(&pipeline).await.unwrap().await,
                false => keyspace.put(key, "v").await,
            };
            assert!(written.unwrap().applied());
            let seen = fake.with(|state| (std::mem::take(&mut state.contexts), state.requests));
            assert_eq!(seen, (vec![context.into()], requests), "pipelined: {is_pipelined}");
        }
    }
}

#[tokio::test]
async fn a_batch_repeats_a_delete_whose_key_became_leaderless_after_the_read() {
    let (fake, client) = connected().await;
    let delete = WriteOp::new("a", Mutation::Delete);
    let written = client.keyspace("k").batch_write([delete]).await.unwrap();
    assert!(matches!(
        written.items[..],
        [Ok(WriteOutcome::Stored { siblings: 0, .. })]
    ));
    assert_eq!(fake.with(|state| state.contexts.clone()), ["", "read"]);
}
