//! Three nodes and the core of a coordinator on one thread, with a simulated clock, network and disk.
//!
//! Time advances in steps. A message or a disk write takes one step, and nothing fails.

use anyhow::{Context, Result, bail, ensure};
use fulcrum_cluster::map::ClusterId;
use fulcrum_cluster::{ClusterMap, Keyspace, KeyspaceOptions, NodeInfo};
use fulcrum_node::event::{Event, Output, RequestId};
use fulcrum_node::{Boot, Node, NodeSettings};
use fulcrum_replication::CasOutcome;
use fulcrum_storage::{MemoryDisk, Store};
use fulcrum_two_phase::{CallId, Coordinate, Effect, Input, Options, Reply, TwoPhase};
use fulcrum_types::{
    Answer, BootId, ConfigVersion, GroupConfiguration, GroupId, GroupRequest, MapVersion, Mode, Mono, NodeId, Now,
    Operation, codec,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) const DEADLINE: Duration = Duration::from_secs(5);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const GROUPS: u32 = 8;
const STEP_NS: u64 = 100_000;
/// 25 ms, as in a shard-node.
const STEPS_PER_TICK: u64 = 250;
const START_MS: u64 = 1_800_000_000_000;

/// What the nodes have asked of the network and the disks.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Counts {
    /// Requests to groups, their responses, and the messages between replicas.
    pub(super) messages: u64,
    pub(super) fsyncs: u64,
}

struct Host {
    node: Node,
    disk: MemoryDisk,
    inbox: Vec<Event>,
    has_work: bool,
}

pub(super) struct World {
    steps: u64,
    map: Arc<ClusterMap>,
    keyspace: Arc<Keyspace>,
    /// The contents of the metadata store.
    configurations: BTreeMap<GroupId, GroupConfiguration>,
    hosts: Vec<Host>,
    outputs: Vec<Output>,
    coordinator: TwoPhase,
    /// The coordinator's requests in flight.
    calls: BTreeMap<RequestId, CallId>,
    requests: u64,
    answers: Vec<Answer>,
    reply: Option<Reply>,
    counts: Counts,
}

impl World {
    /// Returns a cluster with one `sync` keyspace, whose replicas are all in sync.
    pub(super) fn start() -> Result<Self> {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for node in NODES {
            map.set_node(node, NodeInfo::new(format!("{node}:7401")));
        }
        let id = map.add_keyspace("data", KeyspaceOptions { groups: GROUPS, ..KeyspaceOptions::of(Mode::Sync, 3) })?;
        let map = Arc::new(map.with_version(MapVersion(1)));
        let mut world = Self {
            steps: 0,
            keyspace: map.keyspace(id).context("the keyspace is missing")?.clone(),
            map: map.clone(),
            configurations: BTreeMap::new(),
            hosts: Vec::new(),
            outputs: Vec::new(),
            coordinator: TwoPhase::new(Options::default()),
            calls: BTreeMap::new(),
            requests: 0,
            answers: Vec::new(),
            reply: None,
            counts: Counts::default(),
        };
        for node in NODES {
            world.boot(node)?;
        }
        for group in map.groups_of(id) {
            world.publish(group, map.first_configuration(group).stored_in(ConfigVersion(1)));
        }
        world.run_until(|world| world.configurations.values().all(|group| group.in_sync.len() == NODES.len()))?;
        // The primaries commit the first entries of their epochs.
        (0..STEPS_PER_TICK).try_for_each(|_| world.step())?;
        Ok(world)
    }

    pub(super) fn now(&self) -> Now {
        let nanoseconds = self.steps * STEP_NS;
        Now { mono: Mono(nanoseconds), wall_ms: START_MS + nanoseconds / 1_000_000 }
    }

    pub(super) fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub(super) fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Returns the counts since the last call.
    pub(super) fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }

    /// Sends operations to the primaries of their groups, all at once. Returns the answers as they have arrived.
    pub(super) fn execute(
        &mut self,
        operations: impl IntoIterator<Item = (GroupId, Operation)>,
    ) -> Result<Vec<Answer>> {
        let mut sent = 0;
        for (group, operation) in operations {
            self.send(group, operation)?;
            sent += 1;
        }
        self.run_until(|world| world.answers.len() == sent)?;
        Ok(std::mem::take(&mut self.answers))
    }

    /// Passes a client's request to the coordinator, and returns its reply.
    pub(super) fn coordinate(&mut self, input: Input) -> Result<Reply> {
        self.feed_coordinator(input)?;
        self.run_until(|world| world.reply.is_some())?;
        self.reply.take().context("the coordinator has not replied")
    }

    fn boot(&mut self, id: NodeId) -> Result<()> {
        let disk = MemoryDisk::new();
        let (backend, clean) = disk.open(Arc::new(|_| {}));
        let store = Store::new(Box::new(backend));
        let mut draw = fastrand::Rng::with_seed(id.0);
        let boot = Boot { id: BootId(id.0), clean };
        let node = Node::open(NodeSettings::new(id), store, boot, move || draw.u64(..), self.now())?;
        self.hosts.push(Host { node, disk, inbox: vec![Event::Map(self.map.clone())], has_work: false });
        Ok(())
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let until = self.now().mono + DEADLINE;
        while !is_done(self) {
            ensure!(self.now().mono < until, "the cluster has not responded within {DEADLINE:?}");
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_TICK) {
            self.hosts.iter_mut().for_each(|host| host.inbox.push(Event::Tick { disk_healthy: true }));
            self.feed_coordinator(Input::Tick)?;
        }

        let now = self.now();
        for host in &mut self.hosts {
            if let Some(done) = host.disk.complete() {
                self.counts.fsyncs += u64::from(done.sync.is_some());
                host.inbox.insert(0, Event::BatchDone(done));
            }
            host.has_work |= !host.inbox.is_empty();
            host.inbox.drain(..).for_each(|event| host.node.handle(now, event));
        }

        let mut outputs = std::mem::take(&mut self.outputs);
        for node in NODES {
            let host = self.host(node);
            if host.has_work {
                host.has_work = host.node.end_iteration(now, &mut outputs);
                host.node.send_commit_notices(now.mono, &mut outputs);
            }
            outputs.drain(..).try_for_each(|output| self.run_output(node, output))?;
        }
        self.outputs = outputs;
        Ok(())
    }

    fn run_output(&mut self, from: NodeId, output: Output) -> Result<()> {
        match output {
            Output::Send { to, group, message } => {
                self.counts.messages += 1;
                let message = codec::sharing(&codec::encode_versioned(&message), codec::decode_versioned)?;
                self.host(to).inbox.push(Event::Peer { from, group, message });
            }
            Output::Reply { id, result } => {
                self.counts.messages += 1;
                match self.calls.remove(&id) {
                    Some(call) => self.feed_coordinator(Input::Answered { call, result })?,
                    None => self.answers.push(result?.answer),
                }
            }
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                ensure!(expected == self.configurations[&group].store_version(), "two replicas compete for {group}");
                let stored = proposal.stored_in(expected.next());
                let outcome = CasOutcome::Won(stored.clone());
                self.host(from).inbox.push(Event::CasOutcome { group, attempt, outcome });
                self.publish(group, stored);
            }
            Output::ReadConfiguration { group } => self.publish(group, self.configurations[&group].clone()),
            Output::Call { .. } | Output::Fatal { .. } => bail!("{from} has detected a failure: {output:?}"),
            _ => {}
        }
        Ok(())
    }

    fn feed_coordinator(&mut self, input: Input) -> Result<()> {
        let mut effects = Vec::new();
        self.coordinator.step(self.now().mono, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Call { call, to, operation, .. } => {
                    let id = self.send(to.group, Operation::Transaction(operation))?;
                    self.calls.insert(id, call);
                }
                Effect::Reply { result, .. } => self.reply = Some(result?),
                Effect::Observed(_) => {}
            }
        }
        Ok(())
    }

    fn send(&mut self, group: GroupId, operation: Operation) -> Result<RequestId> {
        self.counts.messages += 1;
        self.requests += 1;
        let id = RequestId(self.requests);
        let map_version = self.map.version();
        let request = GroupRequest { keyspace: self.keyspace.id, group, map_version, deadline: DEADLINE, operation };
        let primary = self.configurations[&group].primary.context("a group has no primary")?;
        self.host(primary).inbox.push(Event::Request { id, request });
        Ok(id)
    }

    fn publish(&mut self, group: GroupId, configuration: GroupConfiguration) {
        for host in &mut self.hosts {
            host.inbox.push(Event::Configuration { group, configuration: configuration.clone() });
        }
        self.configurations.insert(group, configuration);
    }

    fn host(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[node.0 as usize - 1]
    }
}
