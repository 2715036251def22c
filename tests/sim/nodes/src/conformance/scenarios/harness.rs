//! The test harness of a scenario: simulated shard-nodes, clients that reach every node, and the printed transcript.
//!
//! There are no random requests or faults. The scenario sends every request and causes every fault. Timeouts have their
//! production defaults. The seed determines delays, clock rates and the speed of the disks.

use super::cluster::plan;
use super::describe::{describe_response, describe_value, describe_write};
use super::{Anomaly, Outcome, Scenario};
use crate::conformance::matrix::{WIDTH, wrap};
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_types::{
    Answered, ErrorAction, GroupId, Level, LogPosition, Mode, Mutation, NodeId, Operation, Query, ReadRequest, Receipt,
    RequestError, WriteOp, WriteRequest,
};

/// The only group.
pub(super) const GROUP: GroupId = GroupId(1);
/// The only key.
pub(super) const KEY: Bytes = Bytes::from_static(b"k");
/// Time limit for a cluster start, a failover, or a request with all its retries.
pub(super) const RECOVERY_TIMEOUT: Time = 20 * SEC;
/// A mode that promises availability must accept writes again within this time after a fault.
pub(super) const FAILOVER_MAX: Time = 10 * SEC;
/// Indentation of a response in the transcript, in columns.
const RESPONSE_INDENT: usize = 14;
/// Pause before a client repeats a request.
const RETRY_AFTER: Time = 10 * MS;

/// The response to one request.
pub(super) type Response = Result<Answered, RequestError>;

/// The cluster of a scenario, and what it has printed so far.
pub(super) struct Harness {
    pub(super) world: World,
    pub(super) lines: Vec<String>,
}

impl Harness {
    /// Creates a cluster whose machines are about to start.
    pub(super) fn new(mode: Mode, seed: u64, scenario: &Scenario) -> Self {
        let mut world = World::new(plan(mode, seed, scenario), false);
        world.has_load = false;
        world.group_calls.unknown_primary_percent = 0;
        world.begin();
        Self { world, lines: Vec::new() }
    }

    /// Waits until all replicas are in sync, and writes the first value.
    pub(super) fn start(&mut self) -> Result<(), String> {
        self.world.wait("start", RECOVERY_TIMEOUT, World::is_settled);
        if !self.world.plan.mode.is_ordered() {
            return self.start_leaderless();
        }

        let primary = self.primary()?;
        let mode = self.world.plan.mode;
        let min_in_sync = self.world.plan.options.min_in_sync;
        self.describe_group(&format!("{mode}, min_in_sync {min_in_sync}"));

        self.log(format!("{primary} is the primary of g1"));
        self.write(primary, "1")?;
        self.world.wait("replication", self.world.now + RECOVERY_TIMEOUT, World::is_quiet);
        Ok(())
    }

    /// Prints the replicas of the group, and its `options`.
    pub(super) fn describe_group(&mut self, options: &str) {
        let nodes: Vec<String> = self.world.plan.nodes.iter().map(ToString::to_string).collect();
        self.lines.push(format!("{GROUP}: replicas {}, {options}", nodes.join(" ")));
    }

    pub(super) fn into_lines(self) -> Vec<String> {
        self.lines
    }

    /// Adds `text` to the output, prefixed with the current simulated time.
    pub(super) fn log(&mut self, text: impl AsRef<str>) {
        self.log_at(self.world.now, text.as_ref());
    }

    fn log_at(&mut self, at: Time, text: &str) {
        let clock = format!("{:>7} ms  ", at / MS);
        for (number, line) in wrap(text, WIDTH - clock.len()).into_iter().enumerate() {
            let prefix = if number == 0 { clock.clone() } else { " ".repeat(clock.len()) };
            self.lines.push(prefix + &line);
        }
    }

    /// Prints a request that began at `since`, and its response.
    pub(super) fn log_request(&mut self, since: Time, request: &str, response: &str) {
        self.log_at(since, request);
        let lines = wrap(response, WIDTH - RESPONSE_INDENT).into_iter();
        self.lines.extend(lines.map(|line| " ".repeat(RESPONSE_INDENT) + &line));
    }

    /// Returns the primary, or an error unless it is ready to serve.
    pub(super) fn primary(&self) -> Result<NodeId, String> {
        let is_ready = |node: &NodeId| self.world.status(GROUP, *node).is_some_and(|status| status.ready);
        let primary = self.world.newest_configuration(GROUP).primary;
        primary.filter(is_ready).ok_or_else(|| "the group has no primary".to_owned())
    }

    /// Returns all nodes except `node`.
    pub(super) fn other_replicas(&self, node: NodeId) -> Vec<NodeId> {
        self.world.plan.nodes.iter().copied().filter(|other| *other != node).collect()
    }

    /// Returns the backup with the highest id.
    pub(super) fn last_backup(&self) -> Result<NodeId, String> {
        let backups = self.other_replicas(self.primary()?);
        backups.last().copied().ok_or_else(|| "the group has no backup".to_owned())
    }

    /// Runs the simulation for a duration.
    pub(super) fn run_for(&mut self, duration: Time) {
        self.world.run_until(self.world.now + duration);
    }

    /// Crashes a node. It does not restart by itself.
    pub(super) fn crash(&mut self, node: NodeId) {
        self.world.crash_without_restart(node);
        self.log(format!("{node} crashes"));
    }

    /// Restarts a crashed node after 1 ms.
    pub(super) fn restart(&mut self, node: NodeId) {
        self.log(format!("{node} starts again"));
        self.world.queue.at(self.world.now + MS, SimulationEvent::Start(node));
    }

    /// Blocks the link between two nodes in both directions.
    pub(super) fn cut_link(&mut self, a: NodeId, b: NodeId) {
        let a = Endpoint::Node(a);
        let b = Endpoint::Node(b);
        self.world.network.partition(a, b);
        self.world.network.partition(b, a);
    }

    /// Partitions a node from the others and from the metadata store. Clients still reach it.
    pub(super) fn isolate(&mut self, node: NodeId) {
        for other in self.other_replicas(node) {
            self.cut_link(node, other);
        }
        let endpoint = Endpoint::Node(node);
        let store = Endpoint::Metadata;
        self.world.network.partition(endpoint, store);
        self.world.network.partition(store, endpoint);
        self.log(format!("{node} reaches only its clients"));
    }

    /// Restores all links.
    pub(super) fn heal_links(&mut self) {
        self.world.network.heal();
        self.log("all links work again");
    }

    /// Waits until a node other than `old` is the primary.
    pub(super) fn await_new_primary(&mut self, old: NodeId) -> Result<NodeId, String> {
        let due = self.world.now + RECOVERY_TIMEOUT;
        while self.world.now < due && self.world.failure.is_none() {
            if let Some(new) = self.primary().ok().filter(|new| *new != old) {
                self.log(format!("{new} is the new primary"));
                return Ok(new);
            }
            self.run_for(RETRY_AFTER);
        }
        Err(format!("no node has replaced {old} as primary"))
    }

    /// Waits until a primary accepts a write. Returns whether one did.
    pub(super) fn accepts_writes_within(&mut self, limit: Time) -> bool {
        let since = self.world.now;
        while self.world.now < since + limit && self.world.failure.is_none() {
            if let Ok(primary) = self.primary()
                && self.world.call_node(primary, GROUP, put("2"), SEC).is_ok()
            {
                let after = (self.world.now - since) / MS;
                self.log(format!("{primary} accepts writes, after {after} ms"));
                return true;
            }
            self.run_for(5 * RETRY_AFTER);
        }
        self.log(format!("no node has accepted a write for {} s", limit / SEC));
        false
    }

    /// Checks that the group accepts writes again after the fault, then returns the anomaly `what`. `response` is what
    /// a client received during the fault.
    pub(super) fn expect_recovery(&mut self, response: Response, what: &str) -> Outcome {
        let Err(error) = response else {
            return Err("a replica has accepted a write, although the group had no primary".into());
        };
        if !self.accepts_writes_within(RECOVERY_TIMEOUT) {
            return Err("the group does not accept writes, although the fault has ended".into());
        }
        Ok(Some(Anomaly { what: what.into(), reported_by: format!("the error {} to the client", error.code()) }))
    }

    /// Sends a request, and repeats it after each retryable error.
    pub(super) fn retry_until_done(&mut self, node: NodeId, operation: &Operation) -> Response {
        let due = self.world.now + RECOVERY_TIMEOUT;
        loop {
            let response = self.world.call_node(node, GROUP, operation.clone(), due - self.world.now);
            match &response {
                Err(error) if error.action() == ErrorAction::Retry && self.world.now + RETRY_AFTER < due => {
                    self.run_for(RETRY_AFTER);
                }
                _ => return response,
            }
        }
    }

    /// Writes to the key until the write succeeds.
    pub(super) fn write(&mut self, node: NodeId, value: &str) -> Result<Receipt, String> {
        let since = self.world.now;
        let response = self.retry_until_done(node, &put(value));
        self.log_request(since, &describe_write(value, node), &describe_response(&response));
        let answered = response.map_err(|error| format!("a write at {node} failed: {error}"))?;
        Ok(answered.receipt)
    }

    /// Sends one write, and returns the response.
    pub(super) fn try_write(&mut self, node: NodeId, value: &str, timeout: Time) -> Response {
        let since = self.world.now;
        let response = self.world.call_node(node, GROUP, put(value), timeout);
        self.log_request(since, &describe_write(value, node), &describe_response(&response));
        response
    }

    /// Reads the key. `seen` is the position in the client's session token.
    pub(super) fn try_read(&mut self, node: NodeId, level: Level, seen: Option<LogPosition>) -> Response {
        let since = self.world.now;
        let session = if seen.is_some() { ", with its session token" } else { "" };
        let request = format!("client reads {} at {node}, level {level}{session}", KEY.escape_ascii());
        let read = ReadRequest { seen, ..ReadRequest::new(level, Query::get(vec![KEY])) };
        let response = self.retry_until_done(node, &Operation::Read(read));
        self.log_request(since, &request, &describe_response(&response));
        response
    }

    /// Reads the key. Returns the value and the receipt.
    pub(super) fn read(&mut self, node: NodeId, level: Level) -> Result<(String, Receipt), String> {
        let response = self.try_read(node, level, None);
        let answered = response.map_err(|error| format!("a read at {node} failed: {error}"))?;
        Ok((describe_value(&answered.answer), answered.receipt))
    }
}

fn put(value: &str) -> Operation {
    let op = WriteOp::new(KEY, Mutation::put(value.to_owned()));
    Operation::Write(vec![WriteRequest::new(None, vec![op])])
}
