//! Retries in a keyspace that is above its quota.

use super::*;
use fulcrum_types::{ClientId, IdempotencyKey, Sequence, WriteRequest};

#[test]
fn a_retry_above_the_quota_gets_its_stored_outcome_even_after_a_failover() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let mut world = World::new(KeyspaceOptions { max_bytes: 10, ..options(mode, Fsync::Always) });
        let first = world.primary();
        world.until_in_sync(3);
        let issued_at_ms = at(world.ms).wall_ms;
        let put = |sequence| {
            let key = IdempotencyKey {
                client: ClientId(1),
                sequence: Sequence(sequence),
                low_water: Sequence(1),
                issued_at_ms,
            };
            Operation::Write(vec![WriteRequest::new(
                Some(key),
                vec![WriteOp::new("key", Mutation::put("too much data"))],
            )])
        };

        let stored = world.ask(first, put(1)).unwrap().answer;
        world.pass(2_100);
        world.crash(first);
        let second = world.primary();
        assert_eq!(world.ask(second, put(2)).unwrap_err().code(), "QUOTA_EXCEEDED", "{mode}");
        assert_eq!(world.ask(second, put(1)).unwrap().answer, stored, "{mode}");
    }
}
