//! A fake server for client tests. A test decides whether it answers, returns errors, loses responses or breaks
//! streams. It records all requests.

use fulcrum_api::platform::Listener;
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_api::wire::batch::{PipelineRequest, PipelineResponse};
use fulcrum_api::wire::v1::admin_server::{Admin, AdminServer};
use fulcrum_api::wire::v1::kv_server::{Kv, KvServer};
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_api::wire::{status, v1};
use fulcrum_client::{Client, Config, Level, Mode, NodeId, Receipt, RequestError, Role, StalenessBasis};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_types::{Epoch, Feature, GroupId, Index, MapVersion, Version, WriteOutcome};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::DuplexStream;
use tonic::{Request, Response, Status, Streaming};
use transactions::FakeTransactions;

pub mod transactions;

/// Returns the next connection, as a type that tonic accepts.
async fn accept(listener: Box<dyn Listener>) -> Option<(std::io::Result<DuplexStream>, Box<dyn Listener>)> {
    let mut socket = (listener.accept().await.unwrap().open)().unwrap();
    let (server_end, mut socket_end) = tokio::io::duplex(64 * 1024);
    task::spawn(async move { tokio::io::copy_bidirectional(&mut socket, &mut socket_end).await });
    Some((Ok(server_end), listener))
}

/// Starts a fake server and connects a client to it.
pub async fn connected() -> (FakeServer, Client) {
    let fake = FakeServer::new(1);
    let address = fake.start().await;
    let client = Client::connect(Config::new(address.to_string())).await.unwrap();
    (fake, client)
}

/// How the server handles the next request. By default, it answers.
#[derive(Clone, Debug)]
pub enum Reaction {
    /// Apply the request and answer.
    Answer,
    /// Do not apply the request. Return this error.
    Refuse(RequestError),
    /// Apply the request and lose the response. In a pipeline, this breaks the stream.
    Lose,
    /// Do not apply the request, and break the connection.
    Vanish,
    /// Apply the request, and end the call or stream with this error.
    Abort(RequestError),
    /// Apply the request and never answer.
    Hang,
}

impl Reaction {
    fn applies(&self) -> bool {
        !matches!(self, Reaction::Refuse(_) | Reaction::Vanish)
    }
}

/// The fake server's state, shared with the test.
#[derive(Default)]
pub struct ServerState {
    pub reactions: VecDeque<Reaction>,
    pub values: BTreeMap<Vec<u8>, Vec<u8>>,
    pub index: u64,
    /// Index at which each write was first applied, by client id and sequence number.
    pub applied: BTreeMap<(u64, u64), u64>,
    /// Idempotency keys of all received writes, including retries.
    pub writes: Vec<v1::IdempotencyKey>,
    /// Session tokens of all received reads.
    pub sessions: Vec<Option<v1::SessionToken>>,
    /// All received watch requests.
    pub watches: Vec<v1::WatchRequest>,
    /// One script of messages for each future watch. The fake server sends a script's messages, then breaks the stream.
    pub scripts: VecDeque<Vec<v1::WatchResponse>>,
    pub requests: usize,
    /// Number of `Kv.Pipeline` streams that clients have opened.
    pub streams: usize,
    /// Number of request messages received on these streams.
    pub messages: usize,
    /// The operations of these messages, in the order of their arrival.
    pub arrivals: Vec<v1::pipeline_op::Op>,
    /// Number of gets and puts received as unary calls.
    pub unary_calls: usize,
    pub opened: u64,
    /// Whether the server acts like a leaderless group: it returns contexts, and applies a repeated increment again.
    pub is_leaderless: bool,
    /// Replaces the default options of the keyspace.
    pub options: Option<KeyspaceOptions>,
    /// Contexts of all puts that passed the check of the mode.
    pub contexts: Vec<bytes::Bytes>,
    /// Sum of all applied increments.
    pub counter: i64,
    pub transactions: FakeTransactions,
    /// The rows of each page of a scan. The default is 1.
    pub page_rows: Option<usize>,
    /// The snapshot that scans and batches get.
    pub snapshot: bytes::Bytes,
    /// The names of the calls that have used, renewed or ended it.
    pub snapshot_calls: Vec<&'static str>,
    /// The rows or the error for each of the next calls of mirrors.
    pub mirror_script: VecDeque<Result<Vec<v1::scan_page::Row>, Status>>,
    pub mirror_calls: Vec<v1::MirrorRequest>,
    pub is_mirror_silent: bool,
}

#[derive(Clone)]
pub struct FakeServer {
    pub state: Arc<Mutex<ServerState>>,
    pub node: u64,
}

impl FakeServer {
    pub fn new(node: u64) -> Self {
        Self { state: Arc::default(), node }
    }

    /// Starts the server and returns its address.
    pub async fn start(&self) -> SocketAddr {
        self.start_with_streams(20_000).await
    }

    /// Like [`Self::start`], with this limit of concurrent streams on a connection.
    pub async fn start_with_streams(&self, streams_max: u32) -> SocketAddr {
        let port = ReservedPort::any().unwrap();
        let address = port.address().unwrap();
        let server = tonic::transport::Server::builder()
            .max_concurrent_streams(streams_max)
            .add_service(KvServer::new(self.clone()))
            .add_service(AdminServer::new(self.clone()))
            .add_service(TransactionsServer::new(self.clone()));
        task::spawn(server.serve_with_incoming(stream::unfold(port.listen().unwrap(), accept)));
        address
    }

    pub fn react(&self, reactions: impl IntoIterator<Item = Reaction>) {
        self.state.lock().unwrap().reactions.extend(reactions);
    }

    pub fn with<T>(&self, look: impl FnOnce(&mut ServerState) -> T) -> T {
        look(&mut self.state.lock().unwrap())
    }

    fn mode(&self) -> Mode {
        if self.with(|state| state.is_leaderless) { Mode::Leaderless } else { Mode::Sync }
    }

    fn receipt(&self, index: u64) -> v1::Receipt {
        let receipt = Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            lowered: None,
            group: GroupId(1),
            replica: NodeId(self.node),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(1),
            index: Index(index),
            acknowledged_by: Vec::new(),
            durable: true,
            staleness: Some(Duration::ZERO),
            basis: StalenessBasis::Lease,
            map_version: MapVersion(1),
            rounds: 0,
            elapsed: Duration::from_micros(5),
            quorum: None,
            is_whole: false,
            last_transaction: None,
        };
        receipt.into()
    }

    fn next_reaction(&self) -> Reaction {
        let mut state = self.state.lock().unwrap();
        state.requests += 1;
        state.reactions.pop_front().unwrap_or(Reaction::Answer)
    }

    fn read(&self, request: &v1::GetRequest) -> v1::GetResponse {
        let mut state = self.state.lock().unwrap();
        let session = request.options.as_ref().and_then(|options| options.session.clone());
        state.sessions.push(session);
        let value = state.values.get(request.key.as_ref()).map(|value| v1::Value {
            value: value.clone().into(),
            version: state.index,
            expires_at_ms: 0,
            written_at_ms: 0,
        });
        let mut response =
            v1::GetResponse { value, receipt: Some(self.receipt(state.index)), ..v1::GetResponse::default() };
        if state.is_leaderless {
            response.context = format!("read {}", state.sessions.len()).into();
            response.receipt = Some(self.leaderless_receipt());
        }
        response
    }

    fn leaderless_receipt(&self) -> v1::Receipt {
        v1::Receipt {
            mode: v1::Mode::Leaderless.into(),
            achieved: Some(Level::Session.into()),
            quorum: Some(Box::default()),
            ..self.receipt(0)
        }
    }

    /// Returns the error for a put that does not fit the mode.
    fn check_mode(&self, put: &v1::PutRequest) -> Option<RequestError> {
        let mut state = self.state.lock().unwrap();
        if !state.is_leaderless && !put.context.is_empty() {
            let (feature, mode) = (Feature::CausalContexts, Mode::Sync);
            return Some(RequestError::NotInMode { feature, mode });
        }
        state.contexts.push(put.context.clone());
        None
    }

    fn write(&self, request: &v1::PutRequest, apply: bool) -> v1::WriteResponse {
        let mut state = self.state.lock().unwrap();
        let key = request.idempotency.expect("every write has an idempotency key");
        state.writes.push(key);
        let index = match state.applied.get(&(key.client, key.sequence)) {
            Some(index) => *index,
            None if apply => {
                state.index += 1;
                let index = state.index;
                state.applied.insert((key.client, key.sequence), index);
                state.values.insert(request.key.to_vec(), request.value.to_vec());
                index
            }
            None => 0,
        };
        if state.is_leaderless {
            let context = format!("write {index}").into();
            return v1::WriteResponse {
                outcome: Some(WriteOutcome::Stored { context, siblings: 1 }.into()),
                receipt: Some(self.leaderless_receipt()),
            };
        }
        let applied = v1::write_outcome::Applied { version: index, existed: false };
        v1::WriteResponse {
            outcome: Some(v1::WriteOutcome { outcome: Some(v1::write_outcome::Outcome::Applied(applied)) }),
            receipt: Some(self.receipt(index)),
        }
    }

    /// Returns the response to an increment.
    fn add(&self, request: &v1::IncrementRequest, reaction: &Reaction) -> v1::WriteResponse {
        let key = request.idempotency.unwrap_or_default();
        let mut state = self.state.lock().unwrap();
        if reaction.applies() && (state.applied.insert((key.client, key.sequence), 1).is_none() || state.is_leaderless)
        {
            state.counter += request.by;
        }
        let mut receipt = self.receipt(1);
        if state.is_leaderless {
            receipt.set_mode(v1::Mode::Leaderless);
        }
        let (version, value) = (Version(1), state.counter);
        let outcome = Some(WriteOutcome::Incremented { version, value }.into());
        let receipt = Some(receipt);
        v1::WriteResponse { outcome, receipt }
    }

    fn pages(&self, request: &v1::ScanRequest) -> Vec<Result<v1::ScanPage, Status>> {
        let state = self.state.lock().unwrap();
        let behind = |key: &[u8]| request.resume_token.is_empty() || key > request.resume_token.as_ref();
        let wanted = state.values.iter().filter(|(key, _)| key.starts_with(&request.prefix) && behind(key));
        let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let rows: Vec<_> = wanted.take(limit).collect();
        let row = |(key, value): &(&Vec<u8>, &Vec<u8>)| v1::scan_page::Row {
            key: key.to_vec().into(),
            value: Some(v1::Value { value: value.to_vec().into(), version: 1, ..Default::default() }),
            ..Default::default()
        };
        let mut pages: Vec<Result<v1::ScanPage, Status>> = Vec::new();
        for page in rows.chunks(state.page_rows.unwrap_or(1)) {
            let token = if page.last() == rows.last() { Vec::new() } else { page[page.len() - 1].0.clone() };
            pages.push(Ok(v1::ScanPage {
                rows: page.iter().map(row).collect(),
                resume_token: token.into(),
                count: page.len() as u64,
                receipts: vec![self.receipt(state.index)],
                snapshot: if pages.is_empty() { state.snapshot.clone() } else { Default::default() },
            }));
        }
        if pages.is_empty() {
            pages.push(Ok(v1::ScanPage::default()));
        }
        pages
    }
}

fn lost() -> Status {
    Status::unavailable("the connection was reset")
}

async fn conclude<T>(reaction: Reaction, answer: T) -> Result<T, Status> {
    match reaction {
        Reaction::Answer => Ok(answer),
        Reaction::Refuse(error) | Reaction::Abort(error) => Err(status::error_to_status(&error)),
        Reaction::Lose | Reaction::Vanish => Err(lost()),
        Reaction::Hang => std::future::pending().await,
    }
}

#[tonic::async_trait]
impl Kv for FakeServer {
    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let opened = self.with(|state| {
            state.opened += 1;
            state.opened
        });
        Ok(Response::new(v1::OpenSessionResponse { client: opened, issued_at_ms: 1_000, ..Default::default() }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        self.with(|state| state.unary_calls += 1);
        let answer = self.read(request.get_ref());
        conclude(self.next_reaction(), Response::new(answer)).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.with(|state| state.unary_calls += 1);
        let reaction = self.next_reaction();
        let answer = self.write(request.get_ref(), reaction.applies());
        conclude(reaction, Response::new(answer)).await
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let reaction = self.next_reaction();
        let answer = self.add(request.get_ref(), &reaction);
        conclude(reaction, Response::new(answer)).await
    }

    async fn append(&self, _: Request<v1::AppendRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("the fake server has no feeds"))
    }

    /// Finds no key.
    async fn batch_get(&self, request: Request<v1::BatchGetRequest>) -> Result<Response<v1::BatchGetResponse>, Status> {
        use v1::batch_get_response::{Item, item};
        let v1::BatchGetRequest { keys, has_more, .. } = request.into_inner();
        let items =
            vec![Item { result: Some(item::Result::Missing(Default::default())), ..Default::default() }; keys.len()];
        self.with(|state| state.snapshot_calls.push("batch"));
        let snapshot = if has_more { self.with(|state| state.snapshot.clone()) } else { Default::default() };
        Ok(Response::new(v1::BatchGetResponse { items, moment: snapshot.clone(), snapshot, receipts: Vec::new() }))
    }

    async fn batch_write(&self, _: Request<v1::BatchWriteRequest>) -> Result<Response<v1::BatchWriteResponse>, Status> {
        // The response to a batch of one write, from a router that is cut off.
        let error = status::error_to_wire(&RequestError::Unreachable { reason: "no node responds".into() });
        let item =
            v1::batch_write_response::Item { result: Some(v1::batch_write_response::item::Result::Error(error)) };
        let answer = v1::BatchWriteResponse { items: vec![item], receipts: Vec::new() };
        conclude(self.next_reaction(), Response::new(answer)).await
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanPage, Status>>;

    /// [`Reaction::Lose`] breaks the stream after the first page.
    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let request = request.into_inner();
        let reaction = self.next_reaction();
        self.with(|state| state.unary_calls += 1);
        if let Reaction::Refuse(error) = &reaction {
            return Err(status::error_to_status(error));
        }
        let mut pages = self.pages(&request);
        if let Reaction::Lose = reaction {
            pages.truncate(1);
            pages.push(Err(lost()));
        }
        Ok(Response::new(stream::iter(pages).boxed()))
    }

    type DeleteRangeStream = BoxStream<'static, Result<v1::DeleteRangeProgress, Status>>;

    /// Reports three pages of 10 deleted keys. The length of a token is the number of pages before it. Any reaction but
    /// an answer ends the stream after its first page.
    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let page = |done: usize| v1::DeleteRangeProgress {
            deleted: 10,
            resume_token: vec![0; (done + 1) % 3].into(),
            ..Default::default()
        };
        let mut pages: Vec<_> = (request.get_ref().resume_token.len()..3).map(page).map(Ok).collect();
        if let Err(status) = conclude(self.next_reaction(), ()).await {
            pages.truncate(1);
            pages.push(Err(status));
        }
        Ok(Response::new(stream::iter(pages).boxed()))
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    /// Sends the messages of the next script, if there is one. Then breaks the stream.
    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let reaction = self.next_reaction();
        let script = self.with(|state| {
            state.watches.push(request.into_inner());
            state.scripts.pop_front().unwrap_or_default()
        });
        let messages = stream::iter(script.into_iter().map(Ok)).chain(stream::iter([Err(lost())]));
        conclude(reaction, Response::new(messages.boxed())).await
    }

    /// Follows the script. Without one, it proves after 500 ms that nothing has changed.
    async fn mirror(&self, request: Request<v1::MirrorRequest>) -> Result<Response<v1::MirrorResponse>, Status> {
        let level = Some(Level::Bounded(Duration::from_millis(request.get_ref().max_stale_ms)).into());
        self.with(|state| state.mirror_calls.push(request.into_inner()));
        let rows = self.with(|state| state.mirror_script.pop_front()).transpose()?;
        if rows.is_none() {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }

        let basis = v1::StalenessBasis::Mirror.into();
        let response = v1::MirrorResponse {
            rows: rows.unwrap_or_default(),
            token: "token".into(),
            proven_us: Some(0),
            receipt: Some(v1::Receipt { asked: level, achieved: level, basis, ..self.receipt(0) }),
            fallback: Some(Default::default()),
            silent_groups: Vec::new(),
        };
        let reaction = if self.with(|state| state.is_mirror_silent) { Reaction::Hang } else { Reaction::Answer };
        conclude(reaction, Response::new(response)).await
    }

    type AwaitLockStream = BoxStream<'static, Result<v1::AwaitLockResponse, Status>>;

    async fn await_lock(&self, _: Request<v1::AwaitLockRequest>) -> Result<Response<Self::AwaitLockStream>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn write_lock(&self, _: Request<v1::WriteLockRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn get_lock(&self, _: Request<v1::GetLockRequest>) -> Result<Response<v1::GetLockResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn list_locks(&self, _: Request<v1::ListLocksRequest>) -> Result<Response<v1::ListLocksResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    type PipelineStream = BoxStream<'static, Result<PipelineResponse, Status>>;

    /// Answers the requests of each message in reverse order.
    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        self.with(|state| state.streams += 1);
        let fake = self.clone();
        let answers = stream::try_unfold(request.into_inner(), move |mut requests| {
            let fake = fake.clone();
            async move {
                let Some(message) = requests.message().await? else {
                    return Ok(None);
                };
                fake.with(|state| state.messages += 1);
                let mut ops: Vec<_> = message.items().map(Result::unwrap).collect();
                fake.with(|state| state.arrivals.extend(ops.iter().filter_map(|op| op.op.clone())));
                ops.reverse();
                let mut answers = Vec::new();
                for op in ops {
                    answers.extend(fake.pipelined(op)?);
                }
                Ok(Some((answers.into_iter().collect(), requests)))
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn begin_snapshot(
        &self,
        _: Request<v1::BeginSnapshotRequest>,
    ) -> Result<Response<v1::BeginSnapshotResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn keep_snapshot(
        &self,
        request: Request<v1::KeepSnapshotRequest>,
    ) -> Result<Response<v1::KeepSnapshotResponse>, Status> {
        self.record_snapshot_call("keep", &request.get_ref().snapshot)
    }

    async fn end_snapshot(
        &self,
        request: Request<v1::EndSnapshotRequest>,
    ) -> Result<Response<v1::EndSnapshotResponse>, Status> {
        self.record_snapshot_call("end", &request.get_ref().snapshot)
    }

    async fn get_outcome(
        &self,
        request: Request<v1::GetOutcomeRequest>,
    ) -> Result<Response<v1::GetOutcomeResponse>, Status> {
        use v1::get_outcome_response::State as S;
        let key = request.into_inner().idempotency.unwrap();
        let index = self.with(|state| state.applied.get(&(key.client, key.sequence)).copied());
        let outcome = index.map(|version| v1::WriteOutcome {
            outcome: Some(v1::write_outcome::Outcome::Applied(v1::write_outcome::Applied { version, existed: false })),
        });
        let state = if outcome.is_some() { S::Known } else { S::NotSeen };
        Ok(Response::new(v1::GetOutcomeResponse {
            state: state.into(),
            outcomes: outcome.into_iter().collect(),
            receipt: Some(self.receipt(1)),
        }))
    }
}

impl FakeServer {
    fn record_snapshot_call<T: Default>(&self, name: &'static str, token: &[u8]) -> Result<Response<T>, Status> {
        assert_eq!(self.with(|state| state.snapshot.clone()), token);
        self.with(|state| state.snapshot_calls.push(name));
        Ok(Response::new(T::default()))
    }

    fn pipelined(&self, op: v1::PipelineOp) -> Result<Option<v1::PipelineAnswer>, Status> {
        use v1::pipeline_answer::Answer;
        use v1::pipeline_op::Op;
        let mut reaction = self.next_reaction();
        let answer = match op.op.unwrap() {
            Op::Increment(increment) => Answer::Write(self.add(&increment, &reaction)),
            Op::Get(get) => Answer::Get(self.read(&get)),
            Op::Scan(scan) => Answer::Scan(self.pages(&scan).remove(0)?),
            Op::Put(put) => {
                reaction = self.check_mode(&put).map_or(reaction, Reaction::Refuse);
                Answer::Write(self.write(&put, reaction.applies()))
            }
            _ => return Err(Status::unimplemented("not implemented by the fake server")),
        };
        let answer = match reaction {
            Reaction::Answer => answer,
            Reaction::Refuse(error) => Answer::Error(Box::new(status::error_to_wire(&error))),
            Reaction::Lose | Reaction::Vanish => return Err(lost()),
            Reaction::Abort(error) => return Err(status::error_to_status(&error)),
            Reaction::Hang => return Ok(None),
        };
        Ok(Some(v1::PipelineAnswer { id: op.id, answer: Some(answer) }))
    }
}

macro_rules! not_needed {
    ($($method:ident($request:ident) -> $answer:ident),* $(,)?) => {
        #[tonic::async_trait]
        impl Admin for FakeServer {
            $(async fn $method(&self, _: Request<v1::$request>) -> Result<Response<v1::$answer>, Status> {
                Err(Status::unimplemented("not implemented by the fake server"))
            })*

            async fn get_keyspace(&self, _: Request<v1::GetKeyspaceRequest>) -> Result<Response<v1::Keyspace>, Status> {
                let options = self.with(|state| state.options.clone());
                let options = options.unwrap_or_else(|| KeyspaceOptions::of(self.mode(), 1));
                Ok(Response::new(v1::Keyspace {
                    options: Some((&options).into()),
                    may_repeat_puts: options.recognises_late_attempts(),
                    may_repeat_increments: options.may_repeat_increments(),
                    ..Default::default()
                }))
            }

            type WatchMapStream = BoxStream<'static, Result<v1::ClusterMap, Status>>;

            async fn watch_map(&self, _: Request<v1::WatchMapRequest>) -> Result<Response<Self::WatchMapStream>, Status> {
                Err(Status::unimplemented("not implemented by the fake server"))
            }
        }
    };
}
not_needed!(
    create_keyspace(CreateKeyspaceRequest) -> Keyspace,
    alter_keyspace(AlterKeyspaceRequest) -> Keyspace,
    scale_keyspace(ScaleKeyspaceRequest) -> Keyspace,
    list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse,
    drop_keyspace(DropKeyspaceRequest) -> DropKeyspaceResponse,
    status(StatusRequest) -> StatusResponse,
    failover_report(FailoverReportRequest) -> FailoverReportResponse,
    promote(PromoteRequest) -> PromoteResponse,
    advise(AdviseRequest) -> AdviseResponse,
    close_losses(CloseLossesRequest) -> CloseLossesResponse,
    force_start(ForceStartRequest) -> ForceStartResponse,
    drain_node(DrainNodeRequest) -> DrainNodeResponse,
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse,
    reserve_stop(ReserveStopRequest) -> ReserveStopResponse,
    placement(PlacementRequest) -> PlacementSettings,
    repair_metadata(RepairMetadataRequest) -> RepairMetadataResponse,
    finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse,
    create_token(CreateTokenRequest) -> CreateTokenResponse,
    list_tokens(ListTokensRequest) -> ListTokensResponse,
    set_token_rights(SetTokenRightsRequest) -> Token,
    revoke_token(RevokeTokenRequest) -> RevokeTokenResponse,
);
