//! Tests the readiness of routers and coordinators. A rolling restart waits until a process is ready before it stops
//! the next one. Readiness does not depend on etcd, and outlasts a short stall of the shard-nodes.

use crate::in_process::support::{put, writes};
use crate::processes::support::{ROUTER, World, announced, ended, probe};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::batch::{BatchBuilder, PipelineRequest, PipelineResponse};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::{Process, Signal};
use fulcrum_types::{CommitOutcome, Committed};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

/// Longer than any operation in these tests, but shorter than the time limit of a test.
const LONG: Duration = Duration::from_secs(20);

#[tokio::test]
#[ignore = "needs etcd"]
async fn routers_and_coordinators_are_ready_exactly_while_they_serve() {
    let mut world = World::new();
    world.etcd.stop();
    world.start_router();
    let coordinator = world.coordinator();
    let probed = [world.metrics(ROUTER).to_owned(), world.metrics(Member::Coordinator).to_owned()];
    for probed in &probed {
        eventually!("the process is healthy but not ready while it waits for etcd", {
            let (status, reported) = probe(probed, "/readyz");
            probe(probed, "/healthz").0 == 200
                && status == 503
                && reported.contains("waiting for the cluster's metadata")
        });
    }
    world.etcd.start_again();
    world.wait_for_router();
    let alone = announced(&coordinator, "address");
    are(200, &probed).await;
    world.add_node();
    world.wait_for_nodes();
    world.ok(&["keyspace", "create", "users", "--groups", "1", "--replication-factor", "1"]);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "1"]);
    does_not_depend_on_others(&mut world, &probed).await;
    answers_requests_in_flight(&mut world, coordinator, &alone, &probed).await;
}

/// Waits until `/readyz` returns `status` at every address.
async fn are(status: u16, probed: &[String]) {
    for probed in probed {
        eventually!(format!("the readiness becomes {status}"), probe(probed, "/readyz").0 == status);
        assert_eq!(probe(probed, "/healthz").0, 200);
    }
}

/// Routers and coordinators must stay ready while etcd is down, and when their only node has just stalled.
async fn does_not_depend_on_others(world: &mut World, probed: &[String]) {
    world.etcd.stop();
    world.node(1).signal(Signal::STOP);
    for probed in probed {
        for path in ["/readyz", "/healthz"] {
            assert_eq!(probe(probed, path).0, 200, "{path} of {probed}");
        }
    }
    world.node(1).signal(Signal::CONT);
    world.etcd.start_again();
    world.ok(&["--deadline", "20s", "put", "users", "alice", "2"]);
}

fn transaction() -> Request<v1::CommitRequest> {
    let mut request = Request::new(writes(vec![put("users", "bob", "1")]).into());
    request.set_timeout(LONG);
    request
}

/// Streams that clients keep open.
struct Streams {
    changes: Streaming<v1::WatchResponse>,
    answers: Streaming<PipelineResponse>,
    ops: mpsc::Sender<PipelineRequest>,
}

impl Streams {
    async fn open(router: &str) -> Self {
        let mut kv = KvClient::connect(format!("http://{router}")).await.unwrap();
        let watch = v1::WatchRequest { keyspace: "users".into(), ..v1::WatchRequest::default() };
        let (ops, waiting) = mpsc::channel(1);
        Self {
            changes: kv.watch(watch).await.unwrap().into_inner(),
            answers: kv.pipeline(ReceiverStream::new(waiting)).await.unwrap().into_inner(),
            ops,
        }
    }

    async fn put(&self, key: &'static str) {
        let put = v1::PutRequest {
            keyspace: "users".into(),
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from_static(b"1"),
            ..v1::PutRequest::default()
        };
        let op = v1::PipelineOp { id: 7, op: Some(Op::Put(put)), deadline_ms: 20_000, ..Default::default() };
        let mut message = BatchBuilder::default();
        message.push(&op);
        self.ops.send(message.take()).await.unwrap();
    }

    /// Checks that the router ends the streams itself, after it has sent the pending response.
    async fn end_after_all_responses(mut self) {
        let answered = self.answers.message().await.unwrap().unwrap();
        let answers: Vec<_> = answered.encoded_answers().map(Result::unwrap).collect();
        assert!(answers.len() == 1 && answers[0].id == 7 && answers[0].write.is_some());
        assert!(self.answers.message().await.unwrap().is_none());
        while self.changes.message().await.unwrap().is_some() {}
    }
}

/// Checks that a router and a coordinator that were told to stop report "not ready", but still answer the requests in
/// flight.
async fn answers_requests_in_flight(world: &mut World, mut coordinator: Process, alone: &str, probed: &[String]) {
    let mut alone_client = TransactionsClient::connect(format!("http://{alone}")).await.unwrap();
    let streams = Streams::open(&world.router_address).await;
    world.node(1).signal(Signal::STOP);
    streams.put("carol").await;
    let mut put = world.command(&["--deadline", "20s", "put", "users", "alice", "3"]);
    let put = put.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let commit = task::spawn(async move { alone_client.commit(transaction()).await });
    let in_flight = [
        (&probed[0], "\nfulcrum_router_requests_in_flight 2\n"),
        (&probed[1], "\nfulcrum_coordinator_calls_in_flight 1\n"),
    ];
    for (probed, metric) in in_flight {
        eventually!("a request is in flight", probe(probed, "/metrics").1.contains(metric));
    }

    let mut router = world.cluster.take_process(ROUTER);
    for service in [&router, &coordinator] {
        service.signal(Signal::TERM);
    }
    are(503, probed).await;
    for (probed, reason) in probed.iter().zip(["the router is stopping", "the coordinator is stopping"]) {
        eventually!(reason, probe(probed, "/readyz").1.contains(reason));
    }
    for address in [&world.router_address, alone] {
        eventually!("new connections are rejected", TcpStream::connect(address).is_err());
    }

    world.node(1).signal(Signal::CONT);
    let put = tokio::task::spawn_blocking(|| put.wait_with_output());
    let put = put.await.unwrap().unwrap();
    assert!(put.status.success(), "{put:?}\n{}", router.log());
    streams.end_after_all_responses().await;
    let committed = Committed::try_from(commit.await.unwrap().unwrap().into_inner()).unwrap();
    assert!(matches!(committed.outcome, CommitOutcome::Committed { .. }), "{committed:?}");
    for service in [&mut router, &mut coordinator] {
        let status = ended(service).await;
        assert_eq!(status.code(), Some(0), "{}", service.log());
        assert!(!service.log().contains("still in flight"), "{}", service.log());
    }
}
