//! Tests of the prober, with connections in memory and a paused clock.

use super::*;
use crate::backends::Attempt;
use crate::{AttemptError, Attempts, RequestKind, RequestPurpose, RoutedRequest};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_os::SystemClock;
use fulcrum_placement::AddKeyspace;
use fulcrum_server::tls::{Detour, Dialer};
use fulcrum_types::{Level, MapVersion, Mode, Operation, Query, ReadRequest};
use futures::future::{BoxFuture, pending, ready};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use std::convert::Infallible;
use tokio::io::DuplexStream;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const FROZEN: Duration = Duration::from_secs(3_600);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Nodes that answer probes after a delay, and never accept a stream.
#[derive(Clone, Debug, Default)]
struct Network {
    /// The delay of each address, and the number of probes that it has received.
    nodes: Arc<Mutex<BTreeMap<String, (Duration, usize)>>>,
}

impl Network {
    fn set_delay(&self, address: &str, delay: Duration) {
        self.nodes.lock().entry(address.to_owned()).or_default().0 = delay;
    }

    fn take_probes(&self, address: &str) -> usize {
        std::mem::take(&mut self.nodes.lock().entry(address.to_owned()).or_default().1)
    }

    async fn answer(self, address: String, is_probe: bool) -> Result<Response<tonic::body::Body>, Infallible> {
        if !is_probe {
            pending::<()>().await;
        }
        let delay = {
            let mut nodes = self.nodes.lock();
            let (delay, probes) = nodes.entry(address).or_default();
            *probes += 1;
            *delay
        };
        sleep(delay).await;

        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let empty_message = Full::new(Bytes::from_static(&[0; 5]));
        Ok(Response::new(tonic::body::Body::new(empty_message.with_trailers(ready(Some(Ok(trailers)))))))
    }
}

impl Detour for Network {
    fn connect(&self, address: &str) -> BoxFuture<'static, std::io::Result<DuplexStream>> {
        let network = self.clone();
        let address = address.to_owned();
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let is_relayed = request.headers().contains_key(fulcrum_api::recipient::RELAY_TO_HEADER);
            network.clone().answer(address.clone(), request.uri().path().ends_with("/Probe") && !is_relayed)
        });

        let (client_end, node_end) = tokio::io::duplex(64 * 1024);
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        task::spawn(server.serve_connection(TokioIo::new(node_end), service));
        Box::pin(ready(Ok(client_end)))
    }
}

/// A process with a prober. It knows n1 at `a:1`, n2 at `b:1` and n3 at `c:1`.
struct Process {
    network: Network,
    table: Arc<RoutingTable>,
    backends: Backends,
    clock: Arc<ClusterClock>,
}

impl Process {
    /// Returns 2.5 s after the start, between two rounds.
    async fn start(delay_of_n1: Duration) -> Self {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for (node, address) in (1..).zip(["a:1", "b:1", "c:1"]) {
            map.set_node(NodeId(node), NodeInfo::new(address));
        }
        map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 3)).unwrap();
        let table = Arc::new(RoutingTable::new(Arc::new(map)));

        let network = Network::default();
        network.set_delay("a:1", delay_of_n1);
        let backends = Backends::new(Dialer::default().through(Some(Arc::new(network.clone()))), Default::default());
        let clock = ClusterClock::new(Arc::new(SystemClock));
        task::spawn(Prober::run(table.clone(), backends.clone(), Some(clock.clone())));
        sleep(ms(2_500)).await;
        Self { network, table, backends, clock }
    }

    fn change_map(&self, change: impl FnOnce(&mut ClusterMap)) {
        let mut map = ClusterMap::clone(&self.table.view().map);
        let version = MapVersion(map.version().0 + 1);
        change(&mut map);
        self.table.set_map(Arc::new(map.with_version(version)));
    }

    fn suspects(&self) -> Vec<NodeId> {
        self.table.view().nodes.suspects(&[N1, N2])
    }

    /// Sends n1 a read that any replica can serve. Returns its failure, and how long it took.
    async fn read_at_n1(&self) -> (AttemptError, Duration) {
        self.ask_n1(RequestKind::Read(Level::Eventual)).await
    }

    fn set_primary(&self, node: NodeId, epoch: u64) {
        let group = self.table.view().map.keyspace_by_name("k").unwrap().group_of(b"k");
        self.table.set_primary(group, crate::Primary { node, epoch: fulcrum_types::Epoch(epoch) });
    }

    /// Like [`Self::read_at_n1`], for any kind of request.
    async fn ask_n1(&self, kind: RequestKind) -> (AttemptError, Duration) {
        let view = self.table.view();
        let keyspace = view.map.keyspace_by_name("k").unwrap().clone();
        let group = keyspace.group_of(b"k");
        let get = Operation::Read(ReadRequest::new(Level::Eventual, Query::get(vec![Bytes::from_static(b"k")])));

        let began = Instant::now();
        let request = RoutedRequest::new(RequestPurpose::Get, kind, keyspace, group, get, began + ms(5_000));
        let attempt = Attempt::new(&request, &Attempts::new(group, request.kind, 0), &view.map, began);
        let outcome = self.backends.call(&view, N1, &request, attempt, None).await;
        (outcome.err().unwrap(), began.elapsed())
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_gets_one_probe_per_second_although_another_one_is_frozen() {
    let process = Process::start(FROZEN).await;
    process.network.take_probes("b:1");
    sleep(ms(10_000)).await;
    assert_eq!(process.network.take_probes("b:1"), 10);
    assert!(process.backends.contact().is_ready());

    let began = Instant::now();
    process.clock.refreshed().await;
    assert_eq!(began.elapsed(), STRAGGLER_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_read_leaves_a_frozen_node_and_the_node_is_used_again_after_its_next_response() {
    for distance in [ms(1), ms(80), ms(300)] {
        let process = Process::start(distance).await;
        assert_eq!(process.table.view().round_trip(N1), Some(distance));

        process.network.set_delay("a:1", FROZEN);
        let (failure, took) = process.read_at_n1().await;
        assert!(matches!(failure, AttemptError::Lost(_)), "{failure:?}");
        assert_eq!(took, QUIET + CHECK_TIMEOUT + distance);
        assert_eq!(process.suspects(), [N1]);

        process.network.set_delay("a:1", distance);
        sleep(QUIET + distance + ms(1)).await;
        assert_eq!(process.suspects(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_keeps_waiting_at_a_node_that_answers_probes_or_was_already_suspected() {
    for is_suspected in [false, true] {
        let process = Process::start(ms(300)).await;
        if is_suspected {
            process.network.set_delay("a:1", FROZEN);
            process.table.view().nodes.get(N1).unwrap().suspect();
        }
        let (failure, took) = process.read_at_n1().await;
        assert!(matches!(failure, AttemptError::NotSent(_)), "{failure:?}");
        assert_eq!(took, crate::timers::OPEN_TIMEOUT);
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_late_result_nor_an_old_view_affects_the_new_address_of_a_node() {
    let process = Process::start(ms(1)).await;
    let old_view = process.table.view();
    process.network.set_delay("a:1", FROZEN);
    process.network.set_delay("new:1", ms(80));

    // The node moves while a check of its old address is in flight.
    tokio::join!(process.read_at_n1(), async {
        sleep(2 * QUIET).await;
        process.change_map(|map| assert!(map.set_node(N1, NodeInfo::new("new:1"))));
    });
    assert_eq!(process.suspects(), []);
    assert_eq!(process.table.view().round_trip(N1), Some(ms(80)));

    let client = process.backends.client(&old_view, N1).unwrap();
    assert!(matches!(probe(client, PROBE_ROUND).await, Ok(Ok(_))), "the old view must lead to the new address");
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_gets_no_probes_and_does_not_keep_the_process_ready() {
    let process = Process::start(ms(1)).await;
    process.network.take_probes("a:1");
    process.change_map(|map| assert!(map.remove_node(N1)));
    process.network.set_delay("b:1", FROZEN);
    process.network.set_delay("c:1", FROZEN);

    sleep(ms(3_000)).await;
    assert!(!process.backends.contact().is_cut_off());
    sleep(ms(1_000)).await;
    assert!(process.backends.contact().is_cut_off());
    assert_eq!(process.network.take_probes("a:1"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_local_read_leaves_a_frozen_backup() {
    let process = Process::start(ms(1)).await;
    process.network.set_delay("a:1", FROZEN);
    let (_, took) = process.ask_n1(RequestKind::LocalRead(N1)).await;
    assert!(took < ms(300), "{took:?}");
    assert_eq!(process.suspects(), [N1]);
}

#[tokio::test(start_paused = true)]
async fn a_repeatable_request_leaves_its_primary_when_a_later_epoch_has_another_one() {
    let write = RequestKind::Write { idempotent: true };
    for (kind, primary, epoch, leaves) in [
        (write, N2, 6, true),
        (RequestKind::ReadAtPrimary(Level::Linearizable), N2, 6, true),
        (RequestKind::Write { idempotent: false }, N2, 6, false),
        (write, N1, 6, false),
        (write, N2, 4, false),
    ] {
        let process = Process::start(ms(1)).await;
        process.set_primary(N1, 5);
        let failover = async {
            sleep(ms(400)).await;
            process.set_primary(primary, epoch);
        };
        let ((failure, took), ()) = tokio::join!(process.ask_n1(kind), failover);
        assert_eq!(took <= ms(430), leaves, "{kind:?}, {primary} in epoch {epoch}: {took:?}");
        assert!(!leaves || matches!(failure, AttemptError::Lost(_)), "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_to_the_former_primary_ends_early_only_just_after_the_failover() {
    let write = RequestKind::Write { idempotent: true };
    let process = Process::start(ms(1)).await;
    process.set_primary(N1, 5);
    process.set_primary(N2, 6);
    assert!((ms(50)..ms(100)).contains(&process.ask_n1(write).await.1));

    sleep(ms(2_000)).await;
    assert!(process.ask_n1(write).await.1 >= ms(900), "the redirect can be newer than the view");
}
