//! Batches must have the same encoding as ordinary protobuf messages.

use super::*;

fn op(id: u64, key: &'static str) -> v1::PipelineOp {
    let get = v1::GetRequest { keyspace: "orders".into(), key: key.into(), options: None };
    v1::PipelineOp { id, op: Some(v1::pipeline_op::Op::Get(get)), deadline_ms: 5, ..Default::default() }
}

/// An ordinary prost message with the same encoding as a batch, for comparison.
#[derive(Clone, PartialEq, Message)]
struct Plain {
    #[prost(message, repeated, tag = "1")]
    ops: Vec<v1::PipelineOp>,
    #[prost(uint64, tag = "2")]
    other: u64,
}

#[test]
fn a_batch_is_encoded_like_a_message_with_a_repeated_field() {
    let ops = vec![op(1, "a"), op(2, ""), op(3, "c")];
    let plain = Plain { ops: ops.clone(), other: 0 };
    let mut builder = BatchBuilder::default();
    ops.iter().for_each(|op| builder.push(op));
    let batch = builder.take();
    assert_eq!(batch, ops.iter().cloned().collect());
    assert_eq!(batch.encode_to_vec(), plain.encode_to_vec());
    let decoded = PipelineRequest::decode(&plain.encode_to_vec()[..]).unwrap();
    assert_eq!(decoded.count(), 3);
    assert_eq!(decoded.items().collect::<Result<Vec<_>, _>>(), Ok(ops.clone()));
    let mut twice = batch.clone();
    twice.merge(&batch.encode_to_vec()[..]).unwrap();
    assert_eq!(twice.items().collect::<Result<Vec<_>, _>>(), Ok([ops.clone(), ops].concat()));
}

#[test]
fn a_merged_item_has_the_fields_of_both_parts() {
    let whole = op(300, "a");
    let header = v1::PipelineOp { op: None, ..whole.clone() };
    let rest = v1::PipelineOp { op: whole.op.clone(), ..Default::default() };
    let mut builder = BatchBuilder::default();
    builder.push_merged(&header, &rest.encode_to_vec());
    assert_eq!(builder.take().items().collect::<Result<Vec<_>, _>>(), Ok(vec![whole]));
}

#[test]
fn unknown_fields_are_skipped() {
    let plain = Plain { ops: vec![op(1, "a")], other: 77 };
    let decoded = PipelineRequest::decode(&plain.encode_to_vec()[..]).unwrap();
    assert_eq!(decoded.items().collect::<Result<Vec<_>, _>>(), Ok(plain.ops));
}

#[test]
fn a_builder_can_be_used_again_after_a_batch_is_taken() {
    let mut builder = BatchBuilder::default();
    builder.push(&op(1, "a"));
    assert!(!builder.is_empty() && builder.bytes() > 0);
    let first = builder.take();
    builder.push(&op(2, "b"));
    let second = builder.take();
    assert!(builder.is_empty());
    assert_eq!((first.count(), second.count()), (1, 1));
}

#[test]
fn a_batch_does_not_exceed_the_maximum_size() {
    let large = |id: u64, bytes: usize| v1::PipelineAnswer {
        id,
        answer: Some(v1::pipeline_answer::Answer::Get(v1::GetResponse {
            value: Some(v1::Value { value: vec![0; bytes].into(), ..Default::default() }),
            receipt: None,
            siblings: Vec::new(),
            context: Default::default(),
        })),
    };
    let mut builder = BatchBuilder::default();
    for (id, mib) in [(1, 1), (2, 2), (3, 3), (4, 9), (5, 1)] {
        builder.push(&large(id, mib << 20));
    }
    let mut ids = Vec::new();
    while !builder.is_empty() {
        let batch = builder.take();
        assert!(batch.encoded_len() < 10 << 20);
        ids.push(batch.items().map(|answer| answer.unwrap().id).collect::<Vec<_>>());
    }
    assert_eq!(ids, [vec![1, 2], vec![3], vec![4], vec![5]]);
}

#[test]
fn random_and_truncated_bytes_cause_no_panic() {
    let whole = [op(1, "a"), op(2, "b")].into_iter().collect::<PipelineRequest>().encode_to_vec();
    for end in 0..whole.len() {
        let truncated = PipelineRequest::decode(&whole[..end]).unwrap();
        let items: Vec<_> = truncated.items().collect();
        assert!(items.len() <= 2 && items.iter().take(items.len().saturating_sub(1)).all(Result::is_ok));
    }
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..20_000 {
        let bytes: Vec<u8> = (0..random.u8(..40)).map(|_| random.u8(..)).collect();
        let batch = PipelineRequest::decode(&bytes[..]).unwrap();
        let _ = (batch.count(), batch.items().count());
    }
}
