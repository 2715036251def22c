//! Transactions in one group: lock conflicts, calls to other groups, and failovers. The tests fake the responses of the
//! other group.

mod digests;
mod doubt;
mod failovers;
mod intent_reads;
mod local_reads;
mod lock_waits;
mod pauses;
mod pins;
mod quota;
mod ranges;
mod sweeps;
mod votes;
mod whole_reads;

use super::*;
use bytes::Bytes;

fn here() -> Participant {
    Participant::new(KEYSPACE, GROUP)
}

fn elsewhere() -> Participant {
    Participant::new(KEYSPACE, 77)
}

/// Builds a fake response from the other group.
fn answer_of_other(answer: TransactionAnswer) -> Result<Answered, RequestError> {
    let receipt = Receipt {
        mode: Mode::Sync,
        asked: Level::Linearizable,
        achieved: Level::Linearizable,
        lowered: None,
        group: GroupId(77),
        replica: NodeId(1),
        zone: None,
        role: Role::Primary,
        epoch: Epoch(1),
        index: Index(9),
        acknowledged_by: vec![],
        durable: true,
        staleness: None,
        basis: StalenessBasis::None,
        map_version: MapVersion(1),
        rounds: 1,
        elapsed: Duration::ZERO,
        quorum: None,
        is_whole: false,
        last_transaction: None,
    };
    let answer = Answer::Transaction(answer);
    Ok(Answered { answer, receipt })
}

fn fingerprint(id: TransactionId) -> Fingerprint {
    Fingerprint(u128::from(id.sequence.0) + 1000)
}

fn write_of(key: &'static str, value: &'static str) -> KeyWrite {
    KeyWrite::new(key, put(key, value).mutation)
}

fn part(reads: &[&'static str], writes: &[(&'static str, &'static str)]) -> Part {
    Part {
        reads: reads.iter().map(|key| ReadCheck { key: (*key).into(), version: Version(0), exists: false }).collect(),
        ranges: Vec::new(),
        conditions: Vec::new(),
        writes: writes.iter().map(|(key, value)| write_of(key, value)).collect(),
    }
}

/// Builds the read of a transaction.
fn read_keys(begun_at_ms: u64, keys: &[&'static str]) -> Operation {
    Operation::Transaction(TransactionOperation::Read {
        begun_at_ms,
        seen: None,
        keys: keys.iter().copied().map(Bytes::from).collect(),
        ranges: vec![],
        reservation: None,
        is_local: false,
    })
}

/// Builds a prepare request that carries no votes.
fn prepare_among(id: TransactionId, home: Participant, participants: &[Participant], part: Part) -> Operation {
    Operation::Transaction(TransactionOperation::Prepare(Box::new(PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: fingerprint(id),
        home,
        purpose: LockPurpose::Vote(participants.to_vec()),
        seen: None,
        votes: Vec::new(),
        part,
        is_limited: false,
    })))
}

fn prepare_at(id: TransactionId, home: Participant, part: Part) -> Operation {
    let votes = if home == here() { vec![yes(elsewhere(), 9)] } else { Vec::new() };
    with_votes(prepare_among(id, home, &[here(), elsewhere()], part), votes)
}

/// Builds a prepare request that names the other group (`elsewhere()`) as the home group.
fn prepare(id: TransactionId, part: Part) -> Operation {
    prepare_at(id, elsewhere(), part)
}

/// Builds the home group's prepare, which commits the transaction in this group. The request states that the other
/// group has already prepared.
fn commit_here(id: TransactionId, part: Part) -> Operation {
    prepare_at(id, here(), part)
}

fn yes(participant: Participant, version: u64) -> CommittedPart {
    CommittedPart::new(participant, Version(version))
}

fn transact(id: TransactionId, part: Part) -> Operation {
    Operation::Transaction(TransactionOperation::Transact(Box::new(Transact {
        id,
        priority: Priority(id),
        fingerprint: fingerprint(id),
        seen: None,
        part,
    })))
}

fn resolve(resolution: Resolution) -> Operation {
    Operation::Transaction(TransactionOperation::Resolve(vec![resolution]))
}

fn commit(id: TransactionId) -> Operation {
    resolve(Resolution::new(id, Decision::recorded_commit(fingerprint(id))))
}

fn abort(id: TransactionId) -> Operation {
    resolve(Resolution::abort(id, fingerprint(id), AbortCause::Client))
}

fn close(id: TransactionId, cause: AbortCause) -> Operation {
    Operation::Transaction(TransactionOperation::Close(Close { id, cause, home_slot: None }))
}

fn decided(decision: Decision) -> TransactionAnswer {
    TransactionAnswer::State(TransactionState::Decided(decision))
}

/// The yes vote of a group for the plan with these participants.
fn in_doubt(id: TransactionId, home: Participant, participants: &[Participant], version: u64) -> TransactionAnswer {
    let plan =
        Box::new(PlanOutline { fingerprint: fingerprint(id), home, purpose: LockPurpose::Vote(participants.to_vec()) });
    TransactionAnswer::State(TransactionState::Prepared { plan, version: Version(version) })
}

fn committed(id: TransactionId) -> Decision {
    Decision::Committed { fingerprint: fingerprint(id), parts: vec![yes(here(), 9), yes(elsewhere(), 9)] }
}

/// Replaces the votes of a prepare.
fn with_votes(prepare: Operation, votes: Vec<CommittedPart>) -> Operation {
    match prepare {
        Operation::Transaction(TransactionOperation::Prepare(mut request)) => {
            request.votes = votes;
            Operation::Transaction(TransactionOperation::Prepare(request))
        }
        other => panic!("{other:?}"),
    }
}

fn is_committed(result: Result<Answered, RequestError>) -> bool {
    let answer = answer_of(result);
    matches!(answer, TransactionAnswer::Vote(Vote::Decided(Decision::Committed { .. })))
}

fn list(limit: u32) -> Operation {
    Operation::Transaction(TransactionOperation::List { limit })
}

fn answer_of(result: Result<Answered, RequestError>) -> TransactionAnswer {
    match result.unwrap().answer {
        Answer::Transaction(answer) => answer,
        other => panic!("{other:?}"),
    }
}

fn is_prepared(result: Result<Answered, RequestError>) -> bool {
    matches!(answer_of(result), TransactionAnswer::Vote(Vote::Prepared { .. }))
}

impl World {
    /// Returns a `sync` group with three in-sync replicas, and its primary.
    fn settled() -> (Self, NodeId) {
        Self::in_sync_group(Mode::Sync)
    }

    /// Returns the id of a transaction that begins now. If two transactions begin at the same time, the one with the
    /// smaller `n` is older.
    fn id(&self, n: u64) -> TransactionId {
        TransactionId::new(at(self.ms).wall_ms, 1, n)
    }

    fn reply(&mut self, id: u64) -> Option<Result<Answered, RequestError>> {
        self.replies.remove(&id)
    }

    fn is_waiting(&self, id: u64) -> bool {
        !self.replies.contains_key(&id)
    }

    fn pending(&mut self, node: NodeId) -> Vec<TransactionInfo> {
        self.pending_at_most(node, 10)
    }

    fn pending_at_most(&mut self, node: NodeId, limit: u32) -> Vec<TransactionInfo> {
        match answer_of(self.ask(node, list(limit))) {
            TransactionAnswer::List(list) => list,
            other => panic!("{other:?}"),
        }
    }

    /// Removes and returns the in-flight calls to other groups.
    fn calls(&mut self) -> Vec<(NodeId, CallId, Participant, TransactionOperation)> {
        let asked = std::mem::take(&mut self.asked).into_iter();
        let operation = |operation| match operation {
            Operation::Transaction(operation) => operation,
            other => panic!("{other:?}"),
        };
        asked.map(|(node, call, to, asked)| (node, call, to, operation(asked))).collect()
    }

    /// Answers a call with a fake response from the other group.
    fn other_answers(&mut self, node: NodeId, call: CallId, answer: TransactionAnswer) {
        let result = answer_of_other(answer);
        self.inbox.push_back((node, Event::Answered { call, result }));
        self.settle();
    }

    fn other_is_silent(&mut self, node: NodeId, call: CallId) {
        let result = Err(RequestError::DeadlineExceeded);
        self.inbox.push_back((node, Event::Answered { call, result }));
        self.settle();
    }

    fn value(&mut self, node: NodeId, key: &'static str) -> Option<String> {
        let found = self.read(node, key, Level::Eventual).0;
        found.map(|value| String::from_utf8(value).unwrap())
    }

    fn has_no_locks(&self, node: NodeId) -> bool {
        let status = self.nodes[&node].group_statuses(at(self.ms)).next().unwrap();
        status.transactions.locked_keys == 0
    }
}

#[test]
fn a_transaction_of_one_group_takes_one_round() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    let transaction = transact(id, part(&["a"], &[("a", "1"), ("b", "2")]));
    let answered = world.ask(primary, transaction.clone()).unwrap();
    assert!(answered.receipt.durable && answered.receipt.role == Role::Primary);
    let version = Version(answered.receipt.index.0);
    let decision =
        Decision::Committed { fingerprint: fingerprint(id), parts: vec![CommittedPart::new(here(), version)] };
    let vote = TransactionAnswer::Vote(Vote::Decided(decision.clone()));
    assert_eq!(answered.answer, Answer::Transaction(vote.clone()));
    assert_eq!(answer_of(world.ask(primary, transaction)), vote, "the repeated request must get the same vote");
    assert_eq!(world.value(primary, "b").as_deref(), Some("2"));
    world.pass(100);
    for node in (1..=3).map(NodeId) {
        let look_up = Operation::Transaction(TransactionOperation::LookUp(id));
        let state = TransactionAnswer::State(TransactionState::Decided(decision.clone()));
        assert_eq!(answer_of(world.ask(node, look_up)), state, "every replica must report the decision");
    }
}

#[test]
fn invalid_transaction_requests_are_rejected_and_take_no_locks() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    let codes = |world: &mut World, operation| world.ask(primary, operation).unwrap_err().code();
    let invalid = [
        transact(id, Part::default()),
        transact(id, part(&[], &[("a", "1"), ("a", "2")])),
        with_votes(commit_here(id, part(&[], &[("a", "1")])), vec![yes(here(), 1)]),
        with_votes(prepare(id, part(&[], &[("a", "1")])), vec![yes(here(), 1)]),
        Operation::Transaction(TransactionOperation::Resolve(vec![])),
        Operation::Transaction(TransactionOperation::Forget(vec![id, id])),
        read_keys(id.begun_at_ms, &[]),
    ];
    for operation in invalid {
        assert_eq!(codes(&mut world, operation), "INVALID");
    }
    let old = TransactionId { begun_at_ms: 1, ..id };
    let read = |begun_at_ms| read_keys(begun_at_ms, &["a"]);
    assert_eq!(codes(&mut world, transact(old, part(&[], &[("a", "1")]))), "OUTCOME_EXPIRED");
    assert_eq!(codes(&mut world, read(1)), "OUTCOME_EXPIRED");
    assert_eq!(codes(&mut world, read(u64::MAX)), "INVALID");
    assert!(world.has_no_locks(primary));

    let mut fast = World::new(options(Mode::Async, Fsync::Always));
    let primary = fast.primary();
    let refused = fast.ask(primary, transact(id, part(&[], &[("a", "1")]))).unwrap_err();
    assert_eq!(refused.code(), "NO_TRANSACTIONS");
}

#[test]
fn a_resolve_larger_than_one_entry_is_split() {
    let (mut world, primary) = World::settled();
    let ids = [world.id(1), world.id(2)];
    let keys = [["a", "b", "c", "d", "e"], ["f", "g", "h", "i", "j"]];
    let value: &'static str = Box::leak("x".repeat(1024 * 1024).into_boxed_str());
    for (id, keys) in ids.iter().zip(keys) {
        let writes = keys.map(|key| (key, value));
        assert!(is_prepared(world.ask(primary, prepare(*id, part(&[], &writes)))));
    }
    let both = ids.map(|id| Resolution::new(id, Decision::recorded_commit(fingerprint(id))));
    let both = Operation::Transaction(TransactionOperation::Resolve(both.to_vec()));
    assert_eq!(world.ask(primary, both.clone()).unwrap_err(), RequestError::Overloaded);
    let again = answer_of(world.ask(primary, both));
    assert_eq!(again, TransactionAnswer::Resolved(vec![Resolved::Before; 2]));
    assert!(world.has_no_locks(primary));
}
