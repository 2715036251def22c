//! The numbers of appends across the changes of a group. The simulated cluster checks their order beside faults.

use super::alter::{alter, to_mode};
use super::support::{connect, create, start};
use bytes::Bytes;
use fulcrum_client::{IntoBytes, Keyspace, Mode, Part, Partition, Range, TupleKey};
use fulcrum_test_support::eventually;

/// Far ahead of the clock, so that only the state of a group can keep the numbers growing.
const IMPORTED: i64 = 1 << 51;
/// So many feeds that both halves of a split have some.
const ROOMS: i64 = 8;

fn prefix(room: i64) -> Bytes {
    ("posts", Partition(room)).into_bytes()
}

/// Appends to each feed, and deletes all rows. The numbers must exceed `last`.
async fn append_and_delete(keyspace: &Keyspace, last: &mut [i64], after: &str) {
    for (room, last) in (0..).zip(last) {
        let key = keyspace.append(prefix(room), "v").await.unwrap().key;
        let Part::Integer(number) = TupleKey::decode(&key).unwrap()[2] else { panic!("{key:?} has no number") };
        assert!(number > *last, "{number} follows {last} after {after}");
        *last = number;
    }
    keyspace.delete_range(Range::prefix(("posts",))).await.unwrap();
}

#[fulcrum_sim_hosts::test]
async fn numbers_keep_growing_without_any_stored_row() {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "chat", Mode::Sync, 1).await;
    let chat = client.keyspace("chat");
    let primary = chat.put(("posts", Partition(0), IMPORTED), "v").await.unwrap().receipt.replica;
    let last = &mut [IMPORTED; ROOMS as usize];
    append_and_delete(&chat, last, "an import").await;

    cluster.crash_node(primary).await;
    append_and_delete(&chat, last, "a failover").await;
    cluster.restart_node(primary).await.unwrap();

    client.admin().scale_keyspace("chat", 2).await.unwrap();
    eventually!("the group has split", chat.batch_get((0..ROOMS).map(prefix)).await.unwrap().receipts.len() == 2);
    append_and_delete(&chat, last, "a split").await;

    alter(&client, "chat", to_mode(Mode::Raft)).await;
    append_and_delete(&chat, last, "a change of mode").await;
}
