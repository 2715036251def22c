//! Test harness: a node whose protocol cores are scripted fakes.

use crate::event::{Event, Output, RequestId};
use crate::node::{Boot, Node};
use crate::settings::NodeSettings;
use bytes::Bytes;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::{BrokenInvariant, Effect, Input, LogChange, Replica, RestoredState, Status};
use fulcrum_storage::{BatchDone, MemoryDisk, Store};
use fulcrum_types::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(super) const KEYSPACE: KeyspaceId = KeyspaceId(1);
pub(super) const GROUP: GroupId = GroupId(1);
pub(super) const ME: NodeId = NodeId(1);

/// Maps each input of a scripted core to the effects that the core returns.
pub(super) type Script = Arc<dyn Fn(Now, Input) -> Vec<Effect> + Send + Sync>;

/// The state that all scripted cores of a node share.
#[derive(Clone)]
pub(super) struct Stage {
    pub(super) script: Arc<Mutex<Script>>,
    pub(super) inputs: Arc<Mutex<Vec<Input>>>,
    pub(super) status: Arc<Mutex<Status>>,
    pub(super) restored: Arc<Mutex<Vec<RestoredState>>>,
    pub(super) next_tick: Arc<Mutex<Mono>>,
}

struct Scripted(Stage);

impl Replica for Scripted {
    fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        self.0.inputs.lock().unwrap().push(input.clone());
        let script = self.0.script.lock().unwrap().clone();
        effects.extend(script(now, input));
    }

    fn status(&self, _now: Now) -> Status {
        self.0.status.lock().unwrap().clone()
    }

    fn replicated_time(&self, _now: Mono) -> Option<ReplicatedTime> {
        None
    }

    fn next_tick(&self, _now: Mono) -> Mono {
        *self.0.next_tick.lock().unwrap()
    }

    fn log_bytes(&self) -> usize {
        0
    }

    fn unconfirmed_bytes(&self, _peer: NodeId) -> usize {
        0
    }

    fn is_receiving_snapshot(&self) -> bool {
        true
    }

    fn idle(&self, _now: Now) -> Option<fulcrum_replication::Idle> {
        None
    }

    fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        Ok(())
    }
}

pub(super) fn status(role: Role) -> Status {
    Status {
        role,
        epoch: Epoch(1),
        version: ConfigVersion(1),
        configuration: GroupConfiguration::default(),
        primary: Some(if role == Role::Primary { ME } else { NodeId(2) }),
        ready: role == Role::Primary,
        lease_left: None,
        last: LogPosition::default(),
        persisted: Index::ZERO,
        commit: Index::ZERO,
        applied: Index::ZERO,
        compacted: LogPosition::default(),
        staleness: None,
        needs_forced_start: false,
        peers: Vec::new(),
        waits_for: Vec::new(),
        missing_members: Vec::new(),
        suspended: Vec::new(),
        reported: Vec::new(),
    }
}

/// A cluster map with one keyspace on three nodes.
pub(super) fn map(options: KeyspaceOptions) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    for node in 1..=3 {
        map.set_node(NodeId(node), NodeInfo::new(format!("127.0.0.1:{node}")));
    }
    map.add_keyspace("data", options).unwrap();
    map.with_version(MapVersion(1))
}

pub(super) fn options(mode: Mode, fsync: Fsync) -> KeyspaceOptions {
    KeyspaceOptions { groups: 1, fsync, ..KeyspaceOptions::of(mode, 3) }
}

pub(super) fn at(ms: u64) -> Now {
    Now { mono: Mono(ms * 1_000_000), wall_ms: 1_700_000_000_000 + ms }
}

pub(super) fn position(epoch: u64, index: u64) -> LogPosition {
    LogPosition::new(epoch, index)
}

pub(super) struct Bench {
    pub(super) node: Node,
    pub(super) disk: MemoryDisk,
    pub(super) stage: Stage,
    pub(super) out: Vec<Output>,
}

impl Bench {
    /// A node that leads one group.
    pub(super) fn new(options: KeyspaceOptions) -> Self {
        Self::on(MemoryDisk::new(), options)
    }

    pub(super) fn on(disk: MemoryDisk, options: KeyspaceOptions) -> Self {
        let mut bench = Self::bare(disk);
        bench.handle(0, Event::Map(Arc::new(map(options))));
        bench.iterate(0);
        bench.out.clear();
        bench.stage.inputs.lock().unwrap().clear();
        bench
    }

    /// A node that has received no cluster map.
    pub(super) fn bare(disk: MemoryDisk) -> Self {
        let quiet: Script = Arc::new(|_, _| Vec::new());
        let stage = Stage {
            script: Arc::new(Mutex::new(quiet)),
            inputs: Arc::default(),
            status: Arc::new(Mutex::new(status(Role::Primary))),
            restored: Arc::default(),
            next_tick: Arc::default(),
        };
        let (backend, clean) = disk.open(Arc::new(|_: BatchDone| {}));
        let cast = stage.clone();
        let mut ids = 100;
        let entropy = move || {
            ids += 1;
            ids
        };
        let node = Node::with_cores(
            NodeSettings::new(ME),
            Store::new(Box::new(backend)),
            Boot { id: BootId(1), clean },
            entropy,
            at(0),
            Box::new(move |_, restored, _| {
                cast.restored.lock().unwrap().push(restored);
                Box::new(Scripted(cast.clone()))
            }),
        )
        .unwrap();
        Bench { node, disk, stage, out: Vec::new() }
    }

    pub(super) fn script(&self, script: impl Fn(Now, Input) -> Vec<Effect> + Send + Sync + 'static) {
        *self.stage.script.lock().unwrap() = Arc::new(script);
    }

    pub(super) fn handle(&mut self, ms: u64, event: Event) {
        self.node.handle(at(ms), event);
    }

    pub(super) fn iterate(&mut self, ms: u64) {
        self.node.end_iteration(at(ms), &mut self.out);
    }

    /// Runs an iteration with a tick.
    pub(super) fn tick(&mut self, ms: u64) {
        self.handle(ms, Event::Tick { disk_healthy: true });
        self.iterate(ms);
    }

    /// Makes the scripted cores return `effects` on a tick, then ends the iteration.
    pub(super) fn effects(&mut self, ms: u64, effects: Vec<Effect>) {
        self.begin_effects(ms, effects);
        self.iterate(ms);
    }

    /// Like `effects`, but does not end the iteration.
    pub(super) fn begin_effects(&mut self, ms: u64, effects: Vec<Effect>) {
        let effects = Mutex::new(effects);
        self.script(move |_, input| match input {
            Input::Tick { .. } => std::mem::take(&mut *effects.lock().unwrap()),
            _ => Vec::new(),
        });
        self.handle(ms, Event::Tick { disk_healthy: true });
    }

    /// Completes all disk writes.
    pub(super) fn sync(&mut self, ms: u64) {
        while let Some(done) = self.disk.complete() {
            self.handle(ms, Event::BatchDone(done));
            self.iterate(ms);
        }
    }

    /// Runs a tick in each millisecond, and completes its disk writes.
    pub(super) fn run(&mut self, times_ms: std::ops::Range<u64>) {
        for ms in times_ms {
            self.tick(ms);
            self.sync(ms);
        }
    }

    pub(super) fn ask(&mut self, ms: u64, id: u64, operation: Operation) {
        self.handle(ms, Event::Request { id: RequestId(id), request: group_request(operation) });
    }

    /// Takes all replies.
    pub(super) fn replies(&mut self) -> Vec<(u64, Result<Answered, RequestError>)> {
        let mut replies = Vec::new();
        self.out.retain_mut(|output| {
            let Output::Reply { id, result } = output else {
                return true;
            };
            replies.push((id.0, result.clone()));
            false
        });
        replies
    }

    pub(super) fn inputs(&self) -> Vec<Input> {
        self.stage.inputs.lock().unwrap().drain(..).collect()
    }
}

/// A request to the group, with a deadline of 1 s.
pub(super) fn group_request(operation: Operation) -> GroupRequest {
    GroupRequest {
        keyspace: KEYSPACE,
        group: GROUP,
        map_version: MapVersion(1),
        deadline: Duration::from_secs(1),
        operation,
    }
}

pub(super) fn put(key: &'static str, value: &'static str) -> WriteOp {
    WriteOp::new(Bytes::from_static(key.as_bytes()), Mutation::put(Bytes::from_static(value.as_bytes())))
}

pub(super) fn write(ops: Vec<WriteOp>) -> Operation {
    Operation::Write(vec![WriteRequest::new(None, ops)])
}

pub(super) fn get(key: &'static str, level: Level) -> Operation {
    let query = Query::get(vec![Bytes::from_static(key.as_bytes())]);
    Operation::Read(ReadRequest::new(level, query))
}

/// A poll of a watch for all changes after a cursor. It does not wait.
pub(super) fn all_changes(after: Option<Cursor>) -> ChangesQuery {
    ChangesQuery { after, selection: Selection::All, max_bytes: 1_000, wait: Duration::ZERO, through: None }
}

/// The command of one write request.
pub(super) fn write_command(ops: Vec<WriteOp>) -> Payload {
    Payload::Command(crate::kv::state_machine::encode_writes(&[WriteRequest::new(None, ops)]))
}

/// An effect that appends one entry for each write.
pub(super) fn append(id: u64, epoch: u64, first: u64, writes: &[WriteOp]) -> Effect {
    let entries = writes.iter().zip(first..).map(|(op, index)| Entry {
        position: position(epoch, index),
        time: ReplicatedTime(1000 + index),
        payload: write_command(vec![op.clone()]),
    });
    Effect::Write { id: WriteId(id), change: LogChange::Append(entries.collect()) }
}
