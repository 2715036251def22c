//! Three nodes and the core of a coordinator on one thread, with a simulated clock, network and disk.
//!
//! Time advances in steps. A message or a disk write takes one step, and nothing fails.

use anyhow::{Context, Result, bail, ensure};
use fulcrum_cluster::map::ClusterId;
use fulcrum_cluster::{ClusterMap, Keyspace, KeyspaceOptions, NodeInfo};
use fulcrum_node::NodeSettings;
use fulcrum_node::event::{Event, Output, RequestId};
use fulcrum_node::simulation::{Cluster, Environment};
use fulcrum_placement::AddKeyspace;
use fulcrum_two_phase::{CallId, Effect, Input, Options, Reply, TwoPhase};
use fulcrum_types::{
    Answer, ConfigVersion, GroupConfiguration, GroupId, GroupRequest, MapVersion, Mode, Mono, NodeId, Now, Operation,
    codec,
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

/// The clock and the metadata store.
#[derive(Default)]
struct Faultless {
    steps: u64,
    configurations: BTreeMap<GroupId, GroupConfiguration>,
}

impl Environment for Faultless {
    fn now(cluster: &Cluster<Self>, _node: NodeId) -> Now {
        let nanoseconds = cluster.steps * STEP_NS;
        Now { mono: Mono(nanoseconds), wall_ms: START_MS + nanoseconds / 1_000_000 }
    }

    fn stored_configuration(&self, group: GroupId) -> &GroupConfiguration {
        &self.configurations[&group]
    }

    fn store_configuration(cluster: &mut Cluster<Self>, group: GroupId, proposal: GroupConfiguration) {
        let version = cluster.configurations.get(&group).map_or(ConfigVersion(1), |old| old.store_version().next());
        cluster.configurations.insert(group, proposal.stored_in(version));
        NODES.into_iter().for_each(|node| cluster.send_configuration(node, 0, group));
    }
}

pub(super) struct World {
    cluster: Cluster<Faultless>,
    map: Arc<ClusterMap>,
    keyspace: Arc<Keyspace>,
    /// Whether each of [`NODES`] must end an iteration in this step.
    has_work: [bool; NODES.len()],
    outputs: Vec<Output>,
    coordinator: TwoPhase,
    /// The coordinator's requests in flight.
    calls: BTreeMap<RequestId, CallId>,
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
            cluster: Cluster::empty(Faultless::default()),
            keyspace: map.keyspace(id).context("the keyspace is missing")?.clone(),
            map: map.clone(),
            has_work: [false; NODES.len()],
            outputs: Vec::new(),
            coordinator: TwoPhase::new(Options::default()),
            calls: BTreeMap::new(),
            answers: Vec::new(),
            reply: None,
            counts: Counts::default(),
        };
        for node in NODES {
            world.cluster.boot(NodeSettings::new(node));
            world.cluster.send(node, 0, Event::Map(map.clone()));
        }
        for group in map.groups_of(id) {
            Faultless::store_configuration(&mut world.cluster, group, map.first_configuration(group));
        }
        world
            .run_until(|world| world.cluster.configurations.values().all(|group| group.in_sync.len() == NODES.len()))?;
        // The primaries commit the first entries of their epochs.
        (0..STEPS_PER_TICK).try_for_each(|_| world.step())?;
        Ok(world)
    }

    pub(super) fn now(&self) -> Now {
        Faultless::now(&self.cluster, NODES[0])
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

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let until = self.now().mono + DEADLINE;
        while !is_done(self) {
            ensure!(self.now().mono < until, "the cluster has not responded within {DEADLINE:?}");
            self.step()?;
        }
        Ok(())
    }

    /// Runs one iteration of each node. As in a shard-node, all waiting events share it, and thus share one fsync.
    fn step(&mut self) -> Result<()> {
        self.cluster.steps += 1;
        if self.cluster.steps.is_multiple_of(STEPS_PER_TICK) {
            self.cluster.tick();
            self.feed_coordinator(Input::Tick)?;
        }

        let now = self.now();
        for (node, disk) in &self.cluster.disks {
            if let Some(done) = disk.complete() {
                self.counts.fsyncs += u64::from(done.sync.is_some());
                self.cluster.inbox.push_front((*node, Event::BatchDone(done)));
            }
        }
        for (node, event) in self.cluster.inbox.drain(..) {
            self.has_work[node.0 as usize - 1] = true;
            self.cluster.nodes.get_mut(&node).context("a node is missing")?.handle(now, event);
        }

        let mut outputs = std::mem::take(&mut self.outputs);
        for (number, node) in NODES.into_iter().enumerate() {
            if !self.has_work[number] {
                continue;
            }
            let running = self.cluster.nodes.get_mut(&node).context("a node is missing")?;
            self.has_work[number] = running.end_iteration(now, &mut outputs);
            running.send_commit_notices(now.mono, &mut outputs);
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
                self.cluster.send(to, 0, Event::Peer { from, group, message });
            }
            Output::Reply { id, result } => {
                self.counts.messages += 1;
                match self.calls.remove(&id) {
                    Some(call) => self.feed_coordinator(Input::Answered { call, result })?,
                    None => self.answers.push(result?.answer),
                }
            }
            Output::CompareAndSwap { group, expected, .. } => {
                let stored = self.cluster.configurations[&group].store_version();
                ensure!(expected == stored, "two replicas compete for {group}");
                self.cluster.output(from, output);
            }
            Output::ReadConfiguration { .. } => self.cluster.output(from, output),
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
        let map_version = self.map.version();
        let request = GroupRequest { keyspace: self.keyspace.id, group, map_version, deadline: DEADLINE, operation };
        let primary = self.cluster.configurations[&group].primary.context("a group has no primary")?;
        Ok(RequestId(self.cluster.submit(primary, request)))
    }
}
