//! Selects the bug that is deliberately injected into a simulation run, to test that the simulation detects it. Without
//! the feature `planted-bugs`, no bug is injected.

#[cfg(feature = "planted-bugs")]
use fulcrum_replication::leaderless::planted::Bug as LeaderlessBug;
use fulcrum_replication::ordered::OrderedReplica;
#[cfg(feature = "planted-bugs")]
use fulcrum_replication::ordered::planted::Bug as CoreBug;
#[cfg(feature = "planted-bugs")]
use fulcrum_shard_node::node::Bug as NodeBug;
use fulcrum_shard_node::node::Node;
use fulcrum_shard_node::state_machine::StateMachine;
use fulcrum_two_phase::TwoPhase;
use fulcrum_two_phase::cut::Cutting;
#[cfg(feature = "planted-bugs")]
use fulcrum_two_phase::planted::Bug as CoordinatorBug;
#[cfg(feature = "planted-bugs")]
use fulcrum_types::Mode;

/// The deliberately injected bug of a simulation run, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedBug {
    /// A bug in the protocol core.
    #[cfg(feature = "planted-bugs")]
    pub core: Option<CoreBug>,
    /// A bug in the shard-node code outside the protocol core.
    #[cfg(feature = "planted-bugs")]
    pub node: Option<NodeBug>,
    /// A bug in the coordinators' core.
    #[cfg(feature = "planted-bugs")]
    pub coordinator: Option<CoordinatorBug>,
    /// A bug that runs in the mode `leaderless` must find.
    #[cfg(feature = "planted-bugs")]
    pub leaderless: Option<LeaderlessPart>,
}

/// A bug of a leaderless replica.
#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderlessPart {
    /// A bug in the protocol core.
    Core(LeaderlessBug),
    /// A bug in the shard-node code around the core.
    Node(NodeBug),
}

/// Node bugs that also affect leaderless replicas.
#[cfg(feature = "planted-bugs")]
const LEADERLESS_NODE_BUGS: [NodeBug; 2] = [NodeBug::SendBeforePersisted, NodeBug::SkipLeaseRecheck];

/// Node bugs that a run can find without transactions.
#[cfg(feature = "planted-bugs")]
const NODE_BUGS: [NodeBug; 10] = [
    NodeBug::ReplyBeforeAcknowledged,
    NodeBug::SkipLeaseRecheck,
    NodeBug::SkipWriteRecheck,
    NodeBug::SendBeforePersisted,
    NodeBug::SkipRetryTable,
    NodeBug::CoalescedWithoutKeys,
    NodeBug::SnapshotWithoutRetryTable,
    NodeBug::KeepDataId,
    NodeBug::ReadBeforeApplied,
    NodeBug::TimeStandsStill,
];

/// Bugs of transaction participants. Only runs with transactions can find them.
#[cfg(feature = "planted-bugs")]
const PARTICIPANT_BUGS: [NodeBug; 13] = [
    NodeBug::ForgetLocksOnFailover,
    NodeBug::AnswerBeforeDecided,
    NodeBug::ReleaseReadLocksEarly,
    NodeBug::ApplyIntentsTwice,
    NodeBug::PrepareAfterTheMark,
    NodeBug::CommitAfterTheAbort,
    NodeBug::CommitPastLocks,
    NodeBug::DropUnresolvedCommits,
    NodeBug::VersionOfTheResolve,
    NodeBug::ReadPastIntents,
    NodeBug::CoalescedPastLocks,
    NodeBug::PrepareWhilePaused,
    NodeBug::CutWithoutIntents,
];

/// Bugs of slot moves. Only runs with moves can find them.
#[cfg(feature = "planted-bugs")]
const MOVE_BUGS: [NodeBug; 7] = [
    NodeBug::SealWithLocks,
    NodeBug::ForgetTouched,
    NodeBug::OutcomesStay,
    NodeBug::MarkersStay,
    NodeBug::AdoptBeforeMap,
    NodeBug::VersionsStartAgain,
    NodeBug::ApplyAfterSeal,
];

impl PlantedBug {
    /// Plants the bug in a new protocol core.
    pub(crate) fn plant_in_core(self, _core: &mut OrderedReplica) {
        #[cfg(feature = "planted-bugs")]
        if let Some(bug) = self.core {
            _core.set_bug(bug);
        }
    }

    /// Plants the bug in a new coordinator core.
    pub(crate) fn plant_in_coordinator(self, core: TwoPhase) -> TwoPhase {
        #[cfg(feature = "planted-bugs")]
        if let Some(bug) = self.coordinator {
            return core.with_bug(bug);
        }
        core
    }

    /// Plants the bug in a new attempt at a consistent cut.
    pub(crate) fn plant_in_cut(self, cutting: Cutting) -> Cutting {
        #[cfg(feature = "planted-bugs")]
        if let Some(bug) = self.coordinator {
            return cutting.with_bug(bug);
        }
        cutting
    }

    /// Plants the bug in a state machine that replays the log of a group.
    pub(crate) fn plant_in_machine(self, _machine: &mut StateMachine) {
        #[cfg(feature = "planted-bugs")]
        if let Some(bug) = self.node {
            _machine.plant(bug);
        }
    }

    /// Plants the bug in a new node.
    pub(crate) fn plant_in_node(self, _node: &mut Node) {
        #[cfg(feature = "planted-bugs")]
        if let Some(bug) = self.node {
            _node.plant(bug);
        }
        #[cfg(feature = "planted-bugs")]
        match self.leaderless {
            Some(LeaderlessPart::Core(bug)) => _node.plant_in_leaderless(bug),
            Some(LeaderlessPart::Node(bug)) => _node.plant(bug),
            None => {}
        }
    }
}

#[cfg(feature = "planted-bugs")]
impl PlantedBug {
    /// Returns every planted bug.
    #[must_use]
    pub fn all() -> Vec<PlantedBug> {
        let core = CoreBug::ALL.iter().map(|bug| PlantedBug { core: Some(*bug), ..PlantedBug::default() });
        let node = NODE_BUGS.iter().chain(&PARTICIPANT_BUGS).chain(&MOVE_BUGS);
        let node = node.map(|bug| PlantedBug { node: Some(*bug), ..PlantedBug::default() });
        let coordinator =
            CoordinatorBug::ALL.iter().map(|bug| PlantedBug { coordinator: Some(*bug), ..PlantedBug::default() });
        let in_core = LeaderlessBug::ALL.iter().copied().map(LeaderlessPart::Core);
        let leaderless = in_core.chain(LEADERLESS_NODE_BUGS.map(LeaderlessPart::Node));
        let leaderless = leaderless.map(|bug| PlantedBug { leaderless: Some(bug), ..PlantedBug::default() });
        core.chain(node).chain(coordinator).chain(leaderless).collect()
    }

    /// Returns whether only runs with transactions can find the bug.
    #[must_use]
    pub fn is_of_transactions(self) -> bool {
        self.coordinator.is_some() || self.node.is_some_and(|bug| PARTICIPANT_BUGS.contains(&bug))
    }

    /// Returns whether only runs with slot moves can find the bug.
    #[must_use]
    pub fn is_of_moves(self) -> bool {
        self.node.is_some_and(|bug| MOVE_BUGS.contains(&bug))
    }

    /// Returns the replication mode in which the simulation must run to find this bug, or `None` if runs with default
    /// options find it.
    #[must_use]
    pub fn mode(self) -> Option<Mode> {
        if self.leaderless.is_some() {
            return Some(Mode::Leaderless);
        }
        match self.core? {
            CoreBug::CommitInherited
            | CoreBug::VoteTwice
            | CoreBug::VoteForBehind
            | CoreBug::VoteDuringLease
            | CoreBug::RequestBeforeDurable
            | CoreBug::LeadAgain
            | CoreBug::ChangeTooSoon
            | CoreBug::ReplaceInOneStep => Some(Mode::Raft),
            CoreBug::LeadWithLess => Some(Mode::Paxos),
            _ => None,
        }
    }

    /// Returns why the simulation may miss the bug even in thousands of seeds, or `None` if the simulation finds it.
    /// Golden scripts and unit tests find the missed bugs: `cargo test -p fulcrum-replication --features planted-bugs`.
    #[must_use]
    pub fn hidden_by(self) -> Option<&'static str> {
        if self.coordinator == Some(CoordinatorBug::NoHeartbeats) {
            return Some("it only causes more aborts");
        }
        if self.node == Some(NodeBug::KeepDataId) {
            return Some("peers reveal the missing entries first; `shard-node/src/node/tests/disk.rs` finds it");
        }
        match self.core? {
            CoreBug::SessionIndexOnly => Some("the node compares histories a second time"),
            CoreBug::ForgetGrace => Some("the old primary learns of its successor within a heartbeat"),
            CoreBug::KeepLeaseAtHandOver => Some("the successor's first message ends the old lease"),
            CoreBug::TrustOldCopy => Some("the disk version reveals older copies first"),
            CoreBug::IgnoreBootId => Some("the primary also forgets a peer's clock when its incarnation ends"),
            CoreBug::LeaseIgnoresProposal => {
                Some("it needs a late configuration change and a primary without the metadata store")
            }
            CoreBug::VoteWhileFrozen
            | CoreBug::LeaveVotesWithMajority
            | CoreBug::LeaveVotesAfterCancel
            | CoreBug::WithdrawProposedChange => Some("only tests enable changes of the mode"),
            CoreBug::AdmitUnreachable | CoreBug::HoldWithoutLease => Some("all faults end before progress is checked"),
            _ => None,
        }
    }

    /// Returns the name of the bug.
    #[must_use]
    pub fn name(self) -> String {
        match (self.core, self.node, self.coordinator) {
            (Some(bug), ..) => format!("core {bug:?}"),
            (None, Some(bug), _) => format!("node {bug:?}"),
            (None, None, Some(bug)) => format!("coordinator {bug:?}"),
            (None, None, None) => match self.leaderless {
                Some(LeaderlessPart::Core(bug)) => format!("leaderless {bug:?}"),
                Some(LeaderlessPart::Node(bug)) => format!("leaderless node {bug:?}"),
                None => "none".into(),
            },
        }
    }
}
