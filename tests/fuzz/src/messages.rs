//! Messages between replicas with everything that they can contain, and the requests and responses of nodes. The first
//! byte of an input selects the decoder.

use crate::golden_bytes;
use bytes::Bytes;
use fulcrum_replication::contract::{SnapshotChunk, TransferId};
use fulcrum_replication::{Message, leaderless};
use fulcrum_storage::{GroupStore, MemoryDisk, Store};
use fulcrum_types::{Answered, Command, GroupId, GroupRequest, RequestError, codec};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

const ORDERED: &str = include_str!("../../../shard-node/node/tests/encodings.txt");
const LEADERLESS: &str = include_str!("../../../shard-node/replication/tests/encodings.txt");
const RECORDS: &str = include_str!("../../../shard-node/replication/tests/leaderless-records.txt");

pub(crate) fn read(input: &[u8]) -> bool {
    let Some((decoder, bytes)) = input.split_first() else { return false };
    match decoder {
        0 => round_trip::<Message>(bytes),
        1 => round_trip::<Command>(bytes),
        2 => round_trip::<GroupRequest>(bytes),
        3 => round_trip::<Result<Answered, RequestError>>(bytes),
        4 => !leaderless::Message(Bytes::copy_from_slice(bytes)).outline().is_empty(),
        5 => leaderless::Object::decode(&Bytes::copy_from_slice(bytes)).is_some(),
        _ => stage_snapshot_part(bytes),
    }
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    for (decoder, label) in (0..).zip(["Message", "Command", "Request", "Response"]) {
        // The label of a sample ends here, or names a variant.
        for label in [format!("{label}: "), format!("{label} with ")] {
            samples.extend(golden_bytes(ORDERED, &label).map(|bytes| [vec![decoder], bytes].concat()));
        }
    }

    let header = golden_bytes(LEADERLESS, "Header: ").next().unwrap_or_default();
    samples.extend(golden_bytes(LEADERLESS, "Body").map(|body| [&[4], &header[..], &body].concat()));
    samples.extend(golden_bytes(RECORDS, "Objects ").map(|object| [vec![5], object].concat()));
    samples.push(b"\x06\x02\x03key\x05value".to_vec());
    // A tombstone, and a block with one record.
    samples.push(b"\x06\xfd\x02\x03key\xfe\x0f\x02\0\x01\x02kv\0\0\0\0\x01\0\0\0\0".to_vec());
    samples
}

/// A decoded value must have a stable encoding.
fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(value) = codec::decode::<T>(bytes) else { return false };
    let encoded = codec::encode(&value);
    let again: T = codec::decode(&encoded).expect("an encoded value must be valid");
    assert_eq!(codec::encode(&again), encoded);
    true
}

/// Adds a valid checksum to the records of a part, and stages it in an empty replica.
fn stage_snapshot_part(records: &[u8]) -> bool {
    let data = [&[codec::FORMAT], &crc32fast::hash(records).to_be_bytes()[..], records].concat().into();
    let mut store = Store::new(Box::new(MemoryDisk::new().open(Arc::new(|_| {})).0));
    let mut replica = GroupStore::open(&store, GroupId(1)).expect("an empty disk is readable").storage;
    replica
        .stage_snapshot(&mut store, TransferId(1), &SnapshotChunk { number: 0, data, last: None, offer: None })
        .is_ok()
}
