//! The closed list of events, and the function that executes each.

use super::World;
use super::connections::Reconnect;
use super::group_calls::CallEvent;
use crate::environment::host::{Caller, SessionAttempt};
use crate::environment::time::Time;
use crate::faults::FaultEnd;
use crate::faults::flapping::Flapping;
use crate::workloads::leaderless::LeaderlessEvent;
use crate::workloads::splits::SplitEvent;
use crate::workloads::transactions::TransactionEvent;
use fulcrum_replication::{CasId, CasOutcome, Message};
use fulcrum_types::{Answered, BootId, ConfigVersion, GroupConfiguration, GroupId, GroupRequest, NodeId, RequestError};

/// A compare-and-swap on its way to the metadata store.
#[derive(Clone, Debug)]
pub struct Swap {
    /// The requesting node.
    pub by: NodeId,
    /// Incarnation of the requesting node.
    pub boot: BootId,
    /// The group.
    pub group: GroupId,
    /// The id that the protocol core assigned to this request.
    pub attempt: CasId,
    /// The version that the configuration must still have.
    pub expected: ConfigVersion,
    /// The new configuration.
    pub proposal: GroupConfiguration,
    /// When the response arrives, if it does.
    pub response_at: Option<Time>,
}

/// Everything that can be scheduled.
#[derive(Debug)]
pub enum SimulationEvent {
    // Nodes.
    /// A machine starts.
    Start(NodeId),
    /// The timer of a node fires.
    Tick(NodeId, BootId),
    /// The commit notices of a node are due.
    Wake(NodeId, BootId),
    /// An iteration of a node's event loop starts.
    Iteration(NodeId, BootId),
    /// A stalled iteration ends.
    EndIteration(NodeId, BootId),
    /// A disk completes a batch.
    DiskDone(NodeId, BootId),
    /// A message between replicas arrives.
    Peer {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The group.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// A node tries to open a closed connection again.
    Reconnect(Reconnect),

    // Requests.
    /// A request arrives.
    Request {
        /// The receiving node.
        to: NodeId,
        /// The caller.
        caller: Caller,
        /// The request.
        request: GroupRequest,
    },
    /// A node's response arrives.
    Reply {
        /// The responding node.
        from: NodeId,
        /// The caller.
        caller: Caller,
        /// The response.
        result: Result<Answered, RequestError>,
    },
    /// The buffered writes of a group are submitted as one coalesced request.
    FlushCoalesced(NodeId, BootId, GroupId),
    /// A session starts its next operation.
    NextOperation(usize),
    /// A session or a watch sends its next attempt.
    NextAttempt(usize),
    /// An attempt of a session or a watch times out.
    Timeout(SessionAttempt),
    /// An event of a call to a group.
    Call(CallEvent),

    // The metadata store.
    /// A compare-and-swap reaches the store.
    Swap(Box<Swap>),
    /// The outcome of a compare-and-swap reaches its node.
    SwapOutcome(NodeId, BootId, GroupId, CasId, CasOutcome),
    /// A node reads a configuration, for the first time or again.
    ReadConfiguration(NodeId, BootId, GroupId),
    /// A configuration reaches a node.
    Configuration(NodeId, BootId, GroupId, GroupConfiguration),

    // Faults.
    /// A random fault starts.
    StartFault,
    /// The fault of a flapping node begins again.
    Flap(Flapping),
    /// A fault ends.
    EndFault(FaultEnd),
    /// A node is partitioned for this duration.
    Isolate(NodeId, Time),
    /// A drained node stops.
    Stop(NodeId, BootId),
    /// The operator or a router takes a step in a change of the mode.
    ChangeModes,
    /// A node loses its connection to the metadata store for good.
    LoseStore,
    /// An operator repairs that connection.
    RegainStore,
    /// The processes relay calls to the metadata store and exchange their maps.
    ShareMetadata,
    /// Other programs fill or free the limited disks.
    TendDisks,

    // Workloads.
    /// An event of transactions.
    Transactions(TransactionEvent),
    /// The router with this number continues its backups or snapshots.
    Cut(usize),
    /// A router begins a whole read, or its next part.
    WholeRead(usize),
    /// An event of splits.
    Splits(SplitEvent),
    /// An event of a leaderless keyspace.
    Leaderless(LeaderlessEvent),
}

impl SimulationEvent {
    /// Returns a copy of a message that the network may duplicate. It never duplicates a request, because an error
    /// response to one copy would not prove that the other had no effect.
    pub(super) fn duplicate(&self) -> Option<Self> {
        Some(match self {
            Self::Peer { from, to, group, message } => {
                Self::Peer { from: *from, to: *to, group: *group, message: message.clone() }
            }
            Self::Reply { from, caller, result } => {
                Self::Reply { from: *from, caller: *caller, result: result.clone() }
            }
            Self::Transactions(TransactionEvent::Response(response)) => {
                Self::Transactions(TransactionEvent::Response(response.clone()))
            }
            _ => return None,
        })
    }
}

impl World {
    pub(super) fn dispatch(&mut self, event: SimulationEvent) {
        use SimulationEvent as E;
        match event {
            E::Start(node) => self.start(node),
            E::Tick(node, boot) => self.tick(node, boot),
            E::Wake(node, boot) if !self.hosts[&node].is_running(boot) => {}
            E::Wake(node, _) => self.wake(node),
            E::Iteration(node, boot) => self.begin_iteration(node, boot),
            E::EndIteration(node, boot) => self.end_iteration(node, boot),
            E::DiskDone(node, boot) => self.complete_sync(node, boot),
            E::Peer { from, to, group, message } => self.on_peer_message(from, to, group, message),
            E::Reconnect(attempt) => self.reconnect(attempt),

            E::Request { to, caller, request } => self.on_request(to, caller, request),
            E::Reply { from, caller, result } => self.on_reply(from, caller, result),
            E::FlushCoalesced(node, boot, _) if !self.hosts[&node].is_running(boot) => {}
            E::FlushCoalesced(node, _, group) => self.submit_coalesced(node, group),
            E::NextOperation(session) => self.begin_operation(session),
            E::NextAttempt(number) => self.send_attempt_of(number),
            E::Timeout(attempt) => self.on_attempt_timeout(attempt),
            E::Call(event) => self.on_call_event(event),

            E::Swap(swap) => self.execute_swap(*swap),
            E::SwapOutcome(node, boot, ..) if !self.hosts[&node].is_running(boot) => {}
            E::SwapOutcome(node, _, group, attempt, outcome) => self.on_swap_outcome(node, group, attempt, outcome),
            E::ReadConfiguration(node, boot, group) => self.read_configuration(node, boot, group),
            E::Configuration(node, boot, group, stored) => self.on_configuration(node, boot, group, stored),

            E::StartFault => self.start_random_fault(),
            E::Flap(flapping) => self.flap(flapping),
            E::EndFault(end) => self.end_fault(end),
            E::Isolate(..) if !self.injects_faults => {}
            E::Isolate(node, lasts) => self.isolate(node, lasts),
            E::Stop(node, boot) => self.stop_drained(node, boot),
            E::ChangeModes => self.change_modes(),
            E::LoseStore => self.lose_store(),
            E::RegainStore => self.regain_store(),
            E::ShareMetadata => self.share_metadata(),
            E::TendDisks => self.tend_disks(),

            E::Transactions(event) => self.on_transaction_event(event),
            E::Cut(router) => self.wake_cut_router(router),
            E::WholeRead(router) => self.wake_whole_reader(router),
            E::Splits(event) => self.split_event(event),
            E::Leaderless(event) => self.on_leaderless_event(event),
        }
    }
}
