//! Tests of deadlines and shutdown, with operations that reach no shard-node.

use super::submission::round_deadline;
use super::*;
use crate::cuts::Cutter;
use crate::dispatch::tests::dispatch;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::{ClusterStore, EmbeddedMetadata};
use fulcrum_os::SystemClock;
use fulcrum_routing::StreamedGroupClient;

async fn pipeline() -> Arc<Pipeline> {
    let (dispatch, _) = dispatch(9);
    let id = ClusterId::new("test").unwrap();
    let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
    let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
    let groups = Arc::new(StreamedGroupClient::new(dispatch.table.clone(), dispatch.backends.clone()));
    let snapshots = Snapshots::new(Cutter { groups, table: dispatch.table.clone(), store });
    Pipeline::new(Reads { dispatch, snapshots, token_id: 0 }, Duration::from_secs(5), Caller::anyone())
}

/// Returns a get whose session requires a map version that never arrives. The get has the longest deadline that can be
/// encoded.
fn get_with_future_map() -> v1::PipelineOp {
    let session = v1::SessionToken { map_version: u64::MAX, ..Default::default() };
    let options = v1::ReadOptions { session: Some(session), ..Default::default() };
    let get = v1::GetRequest { keyspace: "k".into(), key: "a".into(), options: Some(options) };
    v1::PipelineOp { id: 1, op: Some(Op::Get(get)), deadline_ms: u32::MAX, ..Default::default() }
}

async fn pipeline_with_waiting_get() -> Arc<Pipeline> {
    let pipeline = pipeline().await;
    assert_eq!(pipeline.receive([get_with_future_map()].into_iter().collect(), None), Ok(1));
    pipeline
}

#[tokio::test]
async fn a_read_with_an_oversized_session_clock_is_rejected() {
    use fulcrum_cluster::limits::MAX_CLOCK_ACTORS;
    let view = pipeline().await.dispatch.table.view();
    let keyspace = view.map.keyspace_by_name("k").unwrap();
    let decode = |actors| {
        let dots = vec![v1::Dot::default(); actors];
        let session = Some(v1::SessionToken { clocks: [(1, v1::VersionVector { dots })].into(), ..Default::default() });
        let options = v1::ReadOptions { session, ..Default::default() };
        fulcrum_routing::ReadConsistency::decode(keyspace, Some(options))
    };
    assert!(decode(MAX_CLOCK_ACTORS).is_ok());
    assert_eq!(decode(MAX_CLOCK_ACTORS + 1).unwrap_err().code(), "INVALID");
}

#[test]
fn close_deadlines_become_equal_and_lose_little_time() {
    assert_eq!(round_deadline(4_993), round_deadline(5_000));
    for ms in (1..70_000).chain([u32::MAX]) {
        assert!(round_deadline(ms) <= ms && ms - round_deadline(ms) <= ms / 32, "{ms} ms");
    }
}

#[tokio::test]
async fn a_stopping_router_rejects_new_operations_as_not_applied() {
    let pipeline = pipeline().await;
    let batch = [get_with_future_map()].into_iter().collect();
    assert_eq!(pipeline.receive(batch, Some(StreamEnd::Stopped)), Ok(1));
    let answer = pipeline.outbox.take().0.remove(0).encoded_answers().next().unwrap().unwrap();
    assert_eq!(status::error_from_wire(*answer.error.unwrap()).code(), "STOPPED");
}

#[tokio::test(start_paused = true)]
async fn an_operation_waits_briefly_for_a_cluster_map_even_with_a_long_deadline() {
    let pipeline = pipeline_with_waiting_get().await;
    let answered = tokio::time::timeout(Duration::from_secs(2), pipeline.outbox.filled());
    answered.await.expect("the operation must fail within 2 s");
    assert_eq!(pipeline.outbox.take().1, 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_operation_is_dropped_when_its_stream_ends() {
    let pipeline = pipeline_with_waiting_get().await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(Arc::strong_count(&pipeline), 2, "the operation must wait");
    pipeline.ended.cancel();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(Arc::strong_count(&pipeline), 1, "the operation must be dropped");
}
