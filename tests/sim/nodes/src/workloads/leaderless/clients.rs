//! The clients of a leaderless keyspace. Every second client sends its writes by the router's retry policy
//! ([`Attempts`]). All other attempts go to a random replica, like retries through other routers. Some attempts arrive
//! seconds late, and some acknowledged writes arrive again.
//!
//! A response that arrives after its client has given up still counts, both for the ledger and for the session.

use super::LeaderlessEvent;
use super::ledger::{
    Acknowledgement, Guarantees, Kind, Ledger, Replaced, SessionView, Violation, amount_of, increments_in, value_of,
};
use crate::environment::host::Caller;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::plan::Profile;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_routing_policy::{Attempts, Next, RequestKind, StaticView};
use fulcrum_types::{
    Answer, Answered, AttemptError, ClientId, Conflicts, Direction, ErrorAction, GroupId, GroupRequest, IdempotencyKey,
    KeyRange, KeyspaceId, Level, MapVersion, Mutation, NodeId, Operation, Query, ReadRequest, Receipt, RequestError,
    ScanQuery, Sequence, Siblings, SlotSet, StalenessBasis, VersionVector, WriteFingerprint, WriteOp, WriteOutcome,
    WriteRequest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts of a write.
const ATTEMPTS_MAX: u32 = 3;

/// A causal context, and the writes that it covers according to the ledger.
#[derive(Clone, Debug, Default)]
pub(super) struct Context {
    pub(super) bytes: Bytes,
    pub(super) covers: Replaced,
}

/// A client with one session.
pub(super) struct Client {
    /// The session token: the merged clocks of all receipts of each group.
    clocks: BTreeMap<GroupId, VersionVector>,
    /// The newest map version in these receipts.
    map_version: MapVersion,
    /// What the session knows about each key.
    views: Vec<SessionView>,
    /// For each key, all contexts that the client has received, oldest first.
    pub(super) contexts: Vec<Vec<Context>>,
    /// The number of the call whose response the client waits for.
    awaited: Option<u64>,
}

impl Client {
    pub(super) fn new(keys: usize) -> Self {
        Self {
            clocks: BTreeMap::new(),
            map_version: MapVersion::ZERO,
            views: vec![SessionView::default(); keys],
            contexts: vec![Vec::new(); keys],
            awaited: None,
        }
    }
}

/// The write of one key in a request.
#[derive(Clone, Debug)]
pub(super) struct KeyWrite {
    pub(super) key: usize,
    pub(super) kind: Kind,
    pub(super) context: Context,
    /// The number of the latest attempt in the ledger.
    pub(super) number: Option<usize>,
}

/// What a client requests.
#[derive(Clone, Debug)]
pub(super) enum ClientRequest {
    /// Reads these keys.
    Get(Vec<usize>, Level),
    /// Scans the group, up to this number of rows.
    Scan(u32, Level),
    /// Writes keys.
    Write(Vec<KeyWrite>),
}

/// One attempt of a request.
#[derive(Clone, Debug)]
pub(super) struct Call {
    client: usize,
    group: GroupId,
    /// The slots of the group, in the map by which the attempt was routed.
    slots: SlotSet,
    request: ClientRequest,
    /// The quorum of the request. 0 selects that of the keyspace.
    quorum: u32,
    /// Number of attempts so far.
    attempts: u32,
    /// The retry state of a write that goes through a router, and the node of its latest attempt.
    route: Option<(Attempts, NodeId)>,
    /// The number of the first attempt's call. It is the sequence number of the idempotency key.
    first_number: u64,
    began: Time,
    /// The client's session when the call began.
    views: Vec<SessionView>,
    /// See [`Guarantees::is_final`].
    pub(super) is_final: bool,
}

impl Call {
    pub(super) fn new(client: usize, group: GroupId, request: ClientRequest, quorum: u32) -> Self {
        Self {
            client,
            group,
            slots: SlotSet::ALL,
            request,
            quorum,
            attempts: 0,
            route: None,
            first_number: 0,
            began: 0,
            views: Vec::new(),
            is_final: false,
        }
    }

    fn writes(&self) -> &[KeyWrite] {
        match &self.request {
            ClientRequest::Write(writes) => writes,
            ClientRequest::Get(..) | ClientRequest::Scan(..) => &[],
        }
    }

    fn has_increment(&self) -> bool {
        self.writes().iter().any(|write| write.kind == Kind::Increment)
    }
}

/// The receipt of a successful call, with the quorum that the ledger may rely on.
#[derive(Clone, Copy)]
struct CheckedReceipt<'a> {
    receipt: &'a Receipt,
    /// See [`World::overlapping_quorum`].
    quorum: u32,
}

fn bad_receipt(reason: &str, receipt: &Receipt) -> Violation {
    ("receipts", format!("{reason}: {receipt:?}"))
}

impl World {
    /// Starts a random call of a client.
    pub(super) fn next_leaderless_call(&mut self, client: usize) {
        if !self.has_load {
            return;
        }

        let (group, keys) = self.random_keys(client);
        let (request, quorum_min) = self.random_request(client, keys);
        let factor = self.keyspace().replication_factor;
        let rng = &mut self.leaderless.rng;
        let quorum = if rng.percent(10) { rng.range(quorum_min.into(), factor.into()) as u32 } else { 0 };

        let mut call = Call::new(client, group, request, quorum);
        if !call.writes().is_empty() && client.is_multiple_of(2) {
            let idempotent = !call.has_increment() && self.keyspace().recognises_late_attempts();
            let mut attempts = Attempts::new(group, RequestKind::Write { idempotent }, 0);
            if let Next::Send(node) = attempts.next(&self.client_routing_view(client)) {
                call.route = Some((attempts, node));
            }
        }
        self.send_leaderless(call, true);
    }

    /// Draws one key, or two keys of one group.
    fn random_keys(&mut self, client: usize) -> (GroupId, Vec<usize>) {
        let map = self.client_map(client);
        let keys = &self.leaderless.ledger.keys;
        let rng = &mut self.leaderless.rng;
        let first = rng.skewed(0, keys.len() as u64) as usize % keys.len();
        let second = rng.index(keys.len());

        let group_of = |key: usize| map.keyspaces()[&KeyspaceId(1)].group_of(&keys[key].name);
        let group = group_of(first);
        let is_batch = second != first && group_of(second) == group && rng.percent(20);
        (group, if is_batch { vec![first, second] } else { vec![first] })
    }

    /// Draws a request for these keys. Also returns the quorum that the keyspace requires for it.
    fn random_request(&mut self, client: usize, keys: Vec<usize>) -> (ClientRequest, u32) {
        let rng = &mut self.leaderless.rng;
        let is_write =
            !rng.percent(self.plan.load.reads) && keys.iter().all(|key| self.leaderless.ledger.has_room(*key));
        let level = match rng.below(10) {
            0..5 => Level::Session,
            5..8 => Level::Bounded(Duration::from_nanos(rng.skewed(MS, 3 * SEC))),
            _ => Level::Eventual,
        };
        let is_scan = rng.percent(15);

        if is_write {
            let writes = keys.into_iter().map(|key| self.random_write(client, key)).collect();
            return (ClientRequest::Write(writes), self.keyspace().write_quorum);
        }
        let read = if is_scan {
            ClientRequest::Scan(rng.one_of(&[1, 3, 100]), level)
        } else {
            ClientRequest::Get(keys, level)
        };
        (read, self.keyspace().read_quorum_at(level))
    }

    fn client_routing_view(&self, client: usize) -> StaticView {
        StaticView::new(self.client_map(client), [])
    }

    /// Returns the map of a client's router. Only a split makes it necessary to catch up with the session.
    fn client_map(&self, client: usize) -> Arc<ClusterMap> {
        let seen = self.plan.splits.as_ref().map(|_| self.leaderless.clients[client].map_version);
        self.map_not_before(Endpoint::Client(client as u64), seen.unwrap_or_default())
    }

    /// Directs a repeated write to the group that has its first key now. Omits the keys of the other half.
    fn follow_split(&self, call: &mut Call, map: &ClusterMap) {
        let ClientRequest::Write(writes) = &mut call.request else { return };
        let keys = &self.leaderless.ledger.keys;
        let group_of = |write: &KeyWrite| map.keyspaces()[&KeyspaceId(1)].group_of(&keys[write.key].name);
        let group = group_of(&writes[0]);
        writes.retain(|write| group_of(write) == group);
        if std::mem::replace(&mut call.group, group) != group {
            call.route = None;
        }
    }

    /// Draws a write with the client's newest context, an older one, or none.
    fn random_write(&mut self, client: usize, key: usize) -> KeyWrite {
        let settings = self.plan.leaderless.as_ref().expect("clients need a plan");
        let rng = &mut self.leaderless.rng;
        let contexts = &self.leaderless.clients[client].contexts[key];
        let is_counter = settings.keyspace.conflicts == Conflicts::Counter;

        let kind = if rng.percent(settings.deletes) {
            Kind::Delete
        } else if is_counter {
            Kind::Increment
        } else {
            Kind::Put(rng.percent(settings.expiring).then(|| rng.range(20, 1_500) * MS))
        };

        // Blind writes make this draw too. Recorded seeds depend on the order of the draws.
        let uses_newest = rng.percent(80);
        let context = if is_counter || rng.percent(settings.blind) {
            None
        } else if uses_newest {
            contexts.last()
        } else {
            contexts.get(rng.index(contexts.len()))
        };
        KeyWrite { key, kind, context: context.cloned().unwrap_or_default(), number: None }
    }

    /// Sends an attempt to a replica in the map of the client's router. An attempt that the client does not wait for is
    /// a duplicate of an acknowledged write, and always arrives late.
    fn send_leaderless(&mut self, mut call: Call, is_awaited: bool) {
        let client = call.client;
        let from = Endpoint::Client(client as u64);
        let map = self.client_map(client);
        self.follow_split(&mut call, &map);
        let random_replica = self.leaderless.rng.one_of(map.replicas(call.group));
        let to = call.route.as_ref().map_or(random_replica, |(_, node)| *node);

        let may_be_late = self.injects_faults && !self.plan.has_only_distance() && !call.writes().is_empty();
        let is_late = !is_awaited || (may_be_late && self.leaderless.rng.percent(3));
        let timeout = self.leaderless.rng.range(100 * MS, SEC);
        let request = GroupRequest {
            keyspace: KeyspaceId(1),
            group: call.group,
            map_version: map.version(),
            deadline: Duration::from_nanos(timeout + self.plan.travel()),
            operation: self.begin_call(&mut call),
        };

        let number = self.leaderless.last_call;
        self.record.event(self.now, &[number, to.0], || {
            format!("{from} sends call {number} to {to}: {:?}", request.operation)
        });
        self.leaderless.calls.insert(number, call);

        if is_awaited {
            self.leaderless.clients[client].awaited = Some(number);
            // A client can give up before the deadline, like a router that turns to another replica.
            let gives_up_after = self.leaderless.rng.range(timeout / 4, timeout + 50 * MS) + 2 * self.plan.travel();
            self.schedule_leaderless_event(gives_up_after, LeaderlessEvent::Timeout(number));
        }

        let caller = Caller::Leaderless { client, number };
        let event = SimulationEvent::Request { to, caller, request };
        if is_late {
            let delay = self.leaderless.rng.skewed(10 * MS, 3 * SEC);
            return self.queue.at(self.now + delay, event);
        }
        self.transmit(from, Endpoint::Node(to), event);
    }

    /// Enters an attempt into the ledger, and returns its operation.
    pub(super) fn begin_call(&mut self, call: &mut Call) -> Operation {
        call.slots = self.client_map(call.client).keyspaces()[&KeyspaceId(1)].slots.set_of(call.group);
        let state = &mut self.leaderless;
        state.last_call += 1;
        if call.attempts == 0 {
            call.first_number = state.last_call;
        }

        let client = &state.clients[call.client];
        call.attempts += 1;
        call.began = self.now;
        call.views = client.views.clone();

        let ledger = &mut state.ledger;
        let read = match &mut call.request {
            ClientRequest::Get(keys, level) => {
                let names = keys.iter().map(|key| ledger.keys[*key].name.clone());
                ReadRequest::new(*level, Query::get(names.collect()))
            }
            ClientRequest::Scan(limit, level) => ReadRequest {
                slots: Some(Box::new(call.slots)),
                ..ReadRequest::new(*level, scan(*limit, call.first_number))
            },
            ClientRequest::Write(writes) => {
                let ops = writes.iter_mut().map(|write| begin_write(ledger, write, self.now)).collect();
                let key = idempotency_key(call.client, call.first_number);
                // Unlike a real retry, each attempt has values of its own, so that the ledger can tell the copies apart.
                let fingerprint = WriteFingerprint(call.first_number);
                let request = WriteRequest { fingerprint, quorum: call.quorum, ..WriteRequest::new(Some(key), ops) };
                return Operation::Write(vec![request]);
            }
        };
        let seen_clock = client.clocks.get(&call.group).cloned().unwrap_or_default();
        Operation::Read(ReadRequest { quorum: call.quorum, seen_clock, ..read })
    }

    pub(super) fn on_leaderless_timeout(&mut self, number: u64) {
        let Some(call) = self.leaderless.calls.get(&number) else {
            return;
        };
        if self.leaderless.clients[call.client].awaited != Some(number) {
            return;
        }

        self.leaderless.tally.unknown += 1;
        self.retry_or_continue(call.clone(), AttemptError::Lost("no response before the timeout".into()));
        self.fail_if_only_distance(|| format!("call {number} got no response"));
    }

    /// Handles the response to a call.
    pub(crate) fn on_leaderless_response(&mut self, number: u64, result: &Result<Answered, RequestError>) {
        let Some(call) = self.leaderless.calls.remove(&number) else {
            return;
        };
        self.record.event(self.now, &[number, u64::from(result.is_ok())], || {
            format!("client {} receives for call {number}: {result:?}", call.client)
        });
        self.end_leaderless_call(&call, result);
        if self.leaderless.clients[call.client].awaited != Some(number) {
            return;
        }

        let tally = &mut self.leaderless.tally;
        match result {
            Ok(_) => tally.ok += 1,
            Err(error) if error.action() == ErrorAction::CheckOutcome => tally.unknown += 1,
            Err(_) => tally.failed += 1,
        }

        if let Err(error) = result {
            let is_split = matches!(error, RequestError::SlotMoving | RequestError::WrongGroup { .. });
            if !is_split && !matches!(error, RequestError::CannotServe { .. } | RequestError::TooManySiblings) {
                self.fail_if_only_distance(|| format!("call {number} failed: {error}"));
            }
            return self.retry_or_continue(call, AttemptError::Rejected(error.clone()));
        }

        self.continue_client(call.client);
        if self.may_send_again(&call) && self.leaderless.rng.percent(10) {
            self.record.count(Situation::LateDuplicate);
            self.send_leaderless(Call { route: None, ..call }, false);
        }
    }

    fn may_send_again(&self, call: &Call) -> bool {
        let has_room = |write: &KeyWrite| self.leaderless.ledger.has_room(write.key);
        self.has_load && call.attempts < ATTEMPTS_MAX && !call.writes().is_empty() && call.writes().iter().all(has_room)
    }

    /// Retries a write if its retry policy says so. A client without a router retries a write with an unknown outcome.
    fn retry_or_continue(&mut self, mut call: Call, failure: AttemptError) {
        let view = self.client_routing_view(call.client);
        let retries = match &mut call.route {
            Some((attempts, node)) => {
                let next = match attempts.after(&view, *node, failure, Duration::ZERO) {
                    Next::Pause(_) => attempts.next(&view),
                    next => next,
                };
                if let Next::Send(next) = next {
                    *node = next;
                }
                matches!(next, Next::Send(_))
            }
            None => !matches!(failure, AttemptError::Rejected(error) if error.action() != ErrorAction::CheckOutcome),
        };
        if !retries || !self.may_send_again(&call) {
            return self.continue_client(call.client);
        }

        self.record.count(Situation::WriteRepeated);
        self.send_leaderless(call, true);
    }

    /// Schedules the client's next operation after a random pause.
    fn continue_client(&mut self, client: usize) {
        self.leaderless.clients[client].awaited = None;
        let pause = self.leaderless.rng.skewed(MS, self.plan.load.think_max);
        self.schedule_leaderless_event(pause, LeaderlessEvent::Next(client));
    }

    /// Enters a response into the ledger and the session, and checks it.
    pub(super) fn end_leaderless_call(&mut self, call: &Call, result: &Result<Answered, RequestError>) {
        self.note_departure();
        let verdict = match result {
            Ok(answered) => self.check_response(call, answered),
            Err(error) => self.check_error(call, error),
        };
        if let Err((property, reason)) = verdict {
            self.fail(property, reason);
        }
    }

    fn check_error(&mut self, call: &Call, error: &RequestError) -> Result<(), Violation> {
        if error.action() == ErrorAction::FixRequest && *error != RequestError::TooManySiblings {
            return Err(("valid request rejected", format!("{error}: {:?}", call.request)));
        }
        if error.action() == ErrorAction::CheckOutcome {
            return Ok(());
        }

        // Every other error promises that the writes were not applied.
        for write in call.writes() {
            if let Some(number) = write.number {
                self.leaderless.ledger.reject(write.key, number)?;
            }
        }
        Ok(())
    }

    fn check_response(&mut self, call: &Call, Answered { answer, receipt }: &Answered) -> Result<(), Violation> {
        let checked = self.check_quorum_receipt(call, receipt)?;

        match (&call.request, answer, answer.written()) {
            (ClientRequest::Write(writes), _, Some(outcomes)) if outcomes.len() == writes.len() => {
                for (write, outcome) in writes.iter().zip(outcomes) {
                    self.check_written(call, write, outcome, checked)?;
                }
            }
            (ClientRequest::Get(keys, level), Answer::Objects(objects), _) if objects.len() == keys.len() => {
                for (key, object) in keys.iter().zip(objects) {
                    self.check_object(call, *key, object, *level, checked)?;
                }
            }
            (ClientRequest::Scan(limit, level), Answer::ObjectRows { rows, next }, _)
                if rows.len() <= *limit as usize =>
            {
                let direction = direction_of(*limit, call.first_number);
                for (key, object) in self.scanned_objects(call, direction, rows, next.as_ref())? {
                    self.check_object(call, key, &object, *level, checked)?;
                }
            }
            _ => return Err(("unexpected response", format!("{answer:?} for {:?}", call.request))),
        }
        Ok(())
    }

    /// Checks that a receipt names a quorum, and merges its clock into the client's session token.
    fn check_quorum_receipt<'a>(&mut self, call: &Call, receipt: &'a Receipt) -> Result<CheckedReceipt<'a>, Violation> {
        let keyspace_quorum = match &call.request {
            ClientRequest::Write(_) => self.keyspace().write_quorum,
            ClientRequest::Get(_, level) | ClientRequest::Scan(_, level) => self.keyspace().read_quorum_at(*level),
        };
        let quorum = call.quorum.max(keyspace_quorum);
        let replicas: BTreeSet<&NodeId> = receipt.acknowledged_by.iter().collect();
        let Some(proof) = receipt.quorum.as_ref().filter(|_| replicas.len() >= quorum as usize) else {
            return Err(bad_receipt(&format!("the quorum is {quorum}"), receipt));
        };

        for node in replicas {
            if !self.metadata.read(call.group).is_in_sync(*node) {
                self.note_removal(call.group, *node);
            }
        }

        let client = &mut self.leaderless.clients[call.client];
        client.map_version = client.map_version.max(receipt.map_version);
        client.clocks.entry(call.group).or_default().merge(&proof.clock);
        Ok(CheckedReceipt { receipt, quorum: self.overlapping_quorum(call, quorum, receipt.replica) })
    }

    /// Returns the quorum that decides whether reads and writes overlap. When replicas change, only the quorums of the
    /// keyspace do. A removed replica that answers a read alone may not know that it was removed.
    fn overlapping_quorum(&self, call: &Call, quorum: u32, replica: NodeId) -> u32 {
        if !self.leaderless.has_added_replica {
            return quorum;
        }

        let keyspace = self.keyspace();
        let is_member = self.metadata.read(call.group).is_in_sync(replica);
        match call.request {
            ClientRequest::Write(_) => keyspace.write_quorum,
            ClientRequest::Get(_, Level::Session) | ClientRequest::Scan(_, Level::Session)
                if is_member || keyspace.read_quorum > 1 =>
            {
                keyspace.read_quorum
            }
            ClientRequest::Get(..) | ClientRequest::Scan(..) => 0,
        }
    }

    /// Returns the object of each key in the range that a scan has covered. The objects of absent keys are empty.
    fn scanned_objects(
        &self,
        Call { group, slots, .. }: &Call,
        direction: Direction,
        rows: &[(Bytes, Siblings)],
        next: Option<&Bytes>,
    ) -> Result<Vec<(usize, Siblings)>, Violation> {
        let keyspace = &self.plan.map.keyspaces()[&KeyspaceId(1)];
        let is_covered = |name: &Bytes| next.is_none_or(|next| direction.has_covered(next, name));
        let row_of = |name: &Bytes| rows.iter().find(|(key, _)| key == name).map(|(_, row)| row.clone());
        let keys = self.leaderless.ledger.keys.iter().enumerate();
        let objects: Vec<(usize, Siblings)> = keys
            .filter(|(_, key)| slots.contains(keyspace.slot_of(&key.name)) && is_covered(&key.name))
            .map(|(number, key)| (number, row_of(&key.name).unwrap_or_default()))
            .collect();

        let present = objects.iter().filter(|(_, object)| !object.values.is_empty()).count();
        let is_sorted = rows.is_sorted_by(|a, b| direction.compare(&a.0, &b.0).is_lt());
        if is_sorted && present == rows.len() && next.is_none_or(|next| !next.is_empty()) {
            Ok(objects)
        } else {
            Err(("unexpected response", format!("a scan of {group} returned {rows:?}")))
        }
    }

    /// Enters the outcome of one write into the ledger and the session, and checks it.
    fn check_written(
        &mut self,
        call: &Call,
        write: &KeyWrite,
        outcome: &WriteOutcome,
        CheckedReceipt { receipt, quorum }: CheckedReceipt<'_>,
    ) -> Result<(), Violation> {
        let key = write.key;
        let number = write.number.expect("the write was sent");
        let ledger = &mut self.leaderless.ledger;
        let client = &mut self.leaderless.clients[call.client];
        if *outcome == WriteOutcome::TooManySiblings {
            self.record.count(Situation::TooManySiblings);
            return ledger.reject(key, number);
        }

        let at = self.now;
        let by = receipt.acknowledged_by.clone();
        let covers = ledger.acknowledge(key, number, receipt.replica, Acknowledgement { at, by, quorum });
        client.views[key].seen |= 1 << number;

        match (write.kind, outcome) {
            (Kind::Increment, WriteOutcome::Incremented { value, .. }) => {
                // The new total must include the increment itself.
                let mut own = Guarantees::default();
                own.session.seen = 1 << number;
                ledger.check_read(key, increments_in(*value), &own, at)
            }
            (Kind::Put(_) | Kind::Delete, WriteOutcome::Stored { context, .. }) => {
                let bytes = context.clone();
                client.contexts[key].push(Context { bytes, covers });
                Ok(())
            }
            _ => Err(("unexpected response", format!("{outcome:?} for {write:?}"))),
        }
    }

    /// Checks the values that a read has returned for one key, and adds them to the session.
    fn check_object(
        &mut self,
        call: &Call,
        key: usize,
        object: &Siblings,
        level: Level,
        CheckedReceipt { receipt, quorum }: CheckedReceipt<'_>,
    ) -> Result<(), Violation> {
        if matches!(level, Level::Bounded(requested) if receipt.staleness.is_none_or(|bound| bound > requested)) {
            return Err(bad_receipt(&format!("the level is {level}"), receipt));
        }

        if object.values.len() > 1 {
            self.record.count(Situation::ReadWithSiblings);
        }
        if receipt.basis == StalenessBasis::Repair {
            self.record.count(Situation::BoundProvedByRepair);
        }

        // A sealed parent serves eventual reads without a bound. They overlap no write quorum of the child.
        let has_moved = self.leaderless.ledger.keys[key].group != receipt.group;
        let is_past_seal = has_moved && level == Level::Eventual && quorum == 1 && receipt.staleness.is_none();
        let quorum = if is_past_seal { 0 } else { quorum };

        let session = (level == Level::Session).then_some(call.views[key]);
        let bound = receipt.staleness.filter(|_| self.plan.profile != Profile::BeyondBound);
        let guarantees = Guarantees {
            began: call.began,
            quorum,
            staleness: bound.map(|bound| bound.as_nanos() as Time),
            session: session.unwrap_or_default(),
            is_final: call.is_final,
        };

        let ledger = &mut self.leaderless.ledger;
        let client = &mut self.leaderless.clients[call.client];
        let values = ledger.writes_in(key, &object.values)?;
        ledger.check_read(key, values, &guarantees, self.now)?;

        client.views[key].gone |= guarantees.session.seen & !values;
        client.views[key].seen |= values;
        client.contexts[key].push(Context { bytes: object.context.clone(), covers: ledger.context_of(key, values) });
        Ok(())
    }
}

/// Returns the direction of a scan. Every second scan of all keys is a reverse scan.
fn direction_of(limit: u32, call_number: u64) -> Direction {
    Direction::reverse_if(limit >= 100 && call_number % 2 == 1)
}

fn scan(limit: u32, call_number: u64) -> Query {
    Query::Scan(ScanQuery {
        direction: direction_of(limit, call_number),
        ..ScanQuery::new(KeyRange::default(), limit, 1 << 20)
    })
}

/// Enters an attempt of a write into the ledger. Returns the operation that carries the attempt's unique value.
fn begin_write(ledger: &mut Ledger, write: &mut KeyWrite, now: Time) -> WriteOp {
    let number = ledger.begin(write.key, write.kind, now, write.context.covers, write.number);
    write.number = Some(number);

    let name = ledger.keys[write.key].name.clone();
    WriteOp::new(name, mutation(write, number)).with_context(write.context.bytes.clone())
}

fn mutation(write: &KeyWrite, number: usize) -> Mutation {
    match write.kind {
        Kind::Put(ttl) => Mutation::Put { value: value_of(write.key, number), ttl: ttl.map(Duration::from_nanos) },
        Kind::Increment => Mutation::increment(amount_of(number)),
        Kind::Delete => Mutation::Delete,
    }
}

fn idempotency_key(client: usize, sequence: u64) -> IdempotencyKey {
    IdempotencyKey {
        client: ClientId(client as u64 + 1),
        sequence: Sequence(sequence),
        issued_at_ms: WALL_ORIGIN_MS,
        low_water: Sequence(0),
    }
}
