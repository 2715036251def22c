//! Simulated clients of transactions. Each client runs one transaction at a time and logs the responses.
//!
//! A client reads through a coordinator, chooses its writes and commits. After a timeout or `UNKNOWN`, it resends the
//! commit to any coordinator, or asks a coordinator to settle the transaction. Some clients disconnect instead. After
//! an abort, the client retries the transaction with a new id, new elements and the priority of the first attempt. Some
//! operations use a single key without a coordinator: a read, then a write that is conditional on the version read.
//!
//! A client is a state machine. The simulated world delivers its calls, responses and timeouts.

mod conditions;
mod reused_ids;
mod writes;

pub(super) use reused_ids::ReusedId;

use super::jobs::{ClientAction, Job, add_to_commit, observed, plain_read, unchanged};
use super::plan::TransactionPlan;

use super::workload::{CoordinatorRequest, Item, Workload, balance, decode, encode, in_item_order, reads_of};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::run::summary::Tally;
use bytes::Bytes;
use fulcrum_checker::bank::{BankLog, TransferTicket};
use fulcrum_checker::{Element, Step, TransactionLog, TransactionOutcome, TransactionTicket};
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::Reply;
use fulcrum_types::{
    AbortCause, Answer, Answered, ClientId, CommitRequest, Decision, IdempotencyKey, Mutation, Observed, Operation,
    Participant, Priority, Receipt, RequestError, Sequence, SessionToken, TransactionId, TransactionState, WriteOp,
    WriteOutcome, WriteRequest,
};
use std::sync::Arc;

enum Ticket {
    Lists(TransactionTicket),
    Transfer(TransferTicket),
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Reading,
    Committing,
    Settling,
}

struct ActiveTransaction {
    job: Job,
    id: TransactionId,
    priority: Priority,
    began: Time,
    until: Time,
    ticket: Ticket,
    phase: Phase,
    items: Vec<Item>,
    /// For each part of a read, the items that its values belong to.
    places: Vec<Vec<usize>>,
    commit: Option<Box<CommitRequest>>,
    write: Option<Operation>,
    /// Whether an earlier commit may have taken effect.
    may_be_applied: bool,
    /// Whether an earlier attempt of a read-only commit got no response. A read-only commit changes no state, so the
    /// outcome of a retry may differ from the outcome of the unanswered attempt.
    is_unanswered: bool,
    sends: u32,
    seen: Vec<Observed>,
    /// Whether the client also used this transaction's id for another transaction. If so, a lookup by id cannot give
    /// the outcome of this transaction.
    is_reused: bool,
}

/// A client.
pub struct Client {
    /// The outcomes of its transactions.
    pub tally: Tally,
    /// The last transaction, with the outcome that the client knows.
    pub last: Option<(TransactionId, TransactionOutcome)>,
    number: usize,
    /// How far the issue time of new transaction ids is ahead of true time, in milliseconds.
    pub(super) ids_ahead_ms: u64,
    /// The map that assigns keys to groups. `None` in runs without splits, where the assignment never changes.
    map: Option<Arc<ClusterMap>>,
    is_banker: bool,
    settings: TransactionPlan,
    rng: Rng,
    log: TransactionLog,
    bank: BankLog,
    session: SessionToken,
    ids: u64,
    elements: u64,
    attempts: u64,
    awaited: Option<u64>,
    open: Option<ActiveTransaction>,
    /// A job that the client repeats after an abort, with the priority of its first attempt.
    retried_job: Option<(Job, Priority)>,
    /// Whether the bank accounts already existed when the client tried to create them.
    found_accounts: bool,
    /// The commit request of the client's last transaction.
    last_commit: Option<Box<CommitRequest>>,
    reused_id: Option<ReusedId>,
}

impl Client {
    pub(super) fn new(number: usize, settings: &TransactionPlan, mut rng: Rng) -> Self {
        let id = ClientId(number as u64 + 1);
        Self {
            tally: Tally::default(),
            last: None,
            number,
            ids_ahead_ms: 0,
            map: None,
            is_banker: number > 0 && rng.percent(settings.bankers),
            settings: settings.clone(),
            rng,
            log: TransactionLog::new(id),
            bank: BankLog::new(id),
            session: SessionToken::default(),
            ids: 0,
            elements: 0,
            attempts: 0,
            awaited: None,
            open: None,
            retried_job: None,
            found_accounts: false,
            last_commit: None,
            reused_id: None,
        }
    }

    /// Returns whether a transaction is in progress.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the number of the current attempt.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.attempts
    }

    /// Returns whether the client waits for the response to this attempt.
    #[must_use]
    pub fn awaits(&self, attempt: u64) -> bool {
        self.awaited == Some(attempt)
    }

    /// Returns the client's logs.
    #[must_use]
    pub fn logs(&self) -> (TransactionLog, BankLog) {
        (self.log.clone(), self.bank.clone())
    }

    /// Returns the pause before the next transaction.
    pub fn think_time(&mut self) -> Time {
        // Pause for at least a nanosecond, so that transactions of one client do not overlap.
        1 + self.rng.skewed(0, self.settings.think_max)
    }

    /// Starts a random job from the configured workload mix. Bank clients first create the accounts.
    pub fn begin(&mut self, now: Time, workload: &Workload) -> ClientAction {
        let (job, priority) = match self.retried_job.take() {
            Some((job, priority)) => (job, Some(priority)),
            None => (self.choose(workload), None),
        };
        self.start(now, workload, job, priority)
    }

    fn choose(&mut self, workload: &Workload) -> Job {
        let plain = self.rng.percent(self.settings.plain);
        if !self.is_banker {
            let list = self.rng.index(workload.lists.len());
            if plain {
                return Job::Plain { list, append: self.rng.percent(50), scan: self.rng.percent(20) };
            }
            return self.choose_lists(workload);
        }
        if !workload.has_accounts {
            return Job::Open;
        }
        let accounts = workload.accounts.len() as u64;
        if plain && self.rng.percent(50) {
            return Job::Rewrite(self.rng.below(accounts) as usize);
        }
        if self.rng.percent(25) {
            return Job::Statement;
        }
        let from = self.rng.below(accounts);
        let to = (from + 1 + self.rng.below(accounts - 1)) % accounts;
        Job::Transfer { from: from as usize, to: to as usize, amount: self.rng.range(1, 60) as i64 }
    }

    fn choose_lists(&mut self, workload: &Workload) -> Job {
        let mut all: Vec<usize> = (0..workload.lists.len()).collect();
        self.rng.shuffle(&mut all);
        all.truncate(self.rng.range(1, 4) as usize);
        let appends = self.rng.one_of(&[0, 50, 70, 100]);
        Job::Lists {
            touched: all.into_iter().map(|list| (list, self.rng.percent(appends))).collect(),
            uses_conditions: self.rng.percent(25),
            consistent: self.rng.percent(50),
        }
    }

    fn next_id(&mut self, now: Time) -> TransactionId {
        self.ids += 1;
        let age_ms = self.rng.one_of(&self.settings.id_ages_ms);
        TransactionId::new(WALL_ORIGIN_MS + now / MS + self.ids_ahead_ms - age_ms, self.number as u64 + 1, self.ids)
    }

    /// Returns an element that no other transaction appends.
    fn next_element(&mut self) -> Element {
        self.elements += 1;
        Element(self.number as u64 * 100_000 + self.elements)
    }

    /// Starts a job.
    pub fn start(&mut self, now: Time, workload: &Workload, job: Job, priority: Option<Priority>) -> ClientAction {
        let id = self.next_id(now);
        let ticket = match &job {
            Job::Lists { .. } | Job::Plain { .. } => Ticket::Lists(self.log.begin(now)),
            Job::Transfer { from, to, amount } => Ticket::Transfer(self.bank.begin(now, *from, *to, *amount as u64)),
            _ => Ticket::None,
        };
        self.open = Some(ActiveTransaction {
            id,
            priority: priority.unwrap_or(Priority(id)),
            began: now,
            until: now + self.settings.timeout + 2 * SEC,
            ticket,
            phase: Phase::Reading,
            items: job.items(workload),
            places: Vec::new(),
            commit: None,
            write: None,
            may_be_applied: false,
            is_unanswered: false,
            sends: 0,
            seen: Vec::new(),
            is_reused: false,
            job,
        });
        self.next_call(now)
    }

    /// Looks up the groups of the current transaction's keys in `map`, and keeps the map for the next calls.
    pub(super) fn route(&mut self, map: Option<Arc<ClusterMap>>) {
        self.map = map;
        if let (Some(map), Some(open)) = (&self.map, &mut self.open) {
            for item in &mut open.items {
                item.at.group = map.keyspaces()[&item.at.keyspace].group_of(&item.key.key);
            }
        }
    }

    /// Returns the call for the current phase, as a first attempt or a retry.
    pub fn next_call(&mut self, now: Time) -> ClientAction {
        self.route(self.map.clone());
        self.attempts += 1;
        self.awaited = Some(self.attempts);
        let timeout = self.rng.range(self.settings.timeout / 4, self.settings.timeout);
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        match open.phase {
            Phase::Reading if open.job.is_plain() => {
                plain_read(&open.items[0], &open.job, self.map.as_deref(), timeout)
            }
            Phase::Reading if open.job == Job::Open => self.open_accounts(now),
            Phase::Reading => {
                let (parts, places) = reads_of(&open.items, &self.session);
                open.places = places;
                let consistent = match &open.job {
                    Job::Lists { touched, consistent, .. } => *consistent && touched.iter().all(|(_, append)| !append),
                    job => *job == Job::Statement,
                };
                let request = CoordinatorRequest::Read { id: open.id, priority: open.priority, parts, consistent };
                ClientAction::Call { request, timeout, is_doubled: false }
            }
            Phase::Committing => self.send(now, timeout),
            Phase::Settling => self.settle(timeout),
        }
    }

    /// Sends the commit, or the single-key write that uses no coordinator.
    fn send(&mut self, now: Time, timeout: Time) -> ClientAction {
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        open.sends += 1;
        if let Some(operation) = open.write.clone() {
            let to = open.items[0].at;
            return ClientAction::CallGroup { to, operation, timeout };
        }
        let Some(commit) = open.commit.clone() else {
            return ClientAction::Done;
        };
        let writes = !commit.writes.is_empty();
        if writes && open.sends == 1 && matches!(open.job, Job::Lists { .. }) && self.rng.percent(self.settings.reused)
        {
            self.reuse_id(now);
        }
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        if writes && self.rng.percent(self.settings.disconnects) {
            let request = CoordinatorRequest::Commit(commit);
            self.awaited = None;
            self.end(now, TransactionOutcome::Unknown);
            return ClientAction::Disconnect(request);
        }
        let is_doubled = writes && self.rng.percent(self.settings.doubled);
        open.may_be_applied |= is_doubled;
        ClientAction::Call { is_doubled, request: CoordinatorRequest::Commit(commit), timeout }
    }

    fn settle(&mut self, timeout: Time) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        let home = open.commit.as_ref().and_then(|commit| commit.writes.first());
        let home = home.and_then(|write| open.items.iter().find(|item| item.key.key == write.what.key));
        let (places, settle) = if self.rng.percent(25) {
            let mut all: Vec<Participant> = open.items.iter().map(|item| item.at).collect();
            all.sort();
            all.dedup();
            (all, None)
        } else {
            (home.map(|item| item.at).into_iter().collect(), Some(AbortCause::Client))
        };
        let slot = |(map, home): (&Arc<ClusterMap>, &Item)| map.keyspaces()[&home.at.keyspace].slot_of(&home.key.key);
        let request = CoordinatorRequest::LookUp {
            id: open.id,
            places,
            home_slot: settle.and(self.map.as_ref()).zip(home).map(slot),
            settle,
        };
        ClientAction::Call { request, timeout, is_doubled: false }
    }

    /// Handles a call that got no response in time.
    pub fn on_timeout(&mut self, now: Time) -> ClientAction {
        self.awaited = None;
        self.on_unknown_outcome(now)
    }

    /// Handles an unknown outcome. The client retries, looks up the outcome or gives up.
    fn on_unknown_outcome(&mut self, now: Time) -> ClientAction {
        let at = now + self.rng.skewed(MS, 50 * MS);
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        let is_read_only = open.commit.as_ref().is_none_or(|commit| commit.writes.is_empty()) && open.write.is_none();
        if is_read_only {
            open.is_unanswered = true;
            if now < open.until {
                return ClientAction::Retry(at);
            }
            return self.end(now, TransactionOutcome::Failed);
        }
        open.may_be_applied = true;
        let plain = open.write.is_some();
        // Retry for up to 4 s past the deadline if the client can still learn the outcome. Fewer unknown outcomes let
        // the checker reach a verdict on more histories.
        if plain || open.is_reused && open.sends > 3 || now > open.until + 4 * SEC || self.rng.percent(4) {
            return self.end(now, TransactionOutcome::Unknown);
        }
        let settles = open.phase == Phase::Settling || open.sends > 3 || self.rng.percent(35);
        if settles && !open.is_reused {
            open.phase = Phase::Settling;
        }
        ClientAction::Retry(at)
    }

    /// Handles a response from a coordinator.
    pub fn on_response(&mut self, now: Time, result: Result<Reply, RequestError>) -> ClientAction {
        self.awaited = None;
        match result {
            Ok(Reply::Values { parts, receipts }) => {
                self.observe(&receipts);
                let Some(open) = &self.open else { return ClientAction::Done };
                let seen = in_item_order(&open.places, parts);
                self.choose_writes(now, &seen)
            }
            Ok(Reply::Committed { receipts, parts, .. }) => {
                self.observe(&receipts);
                // A part of an unknown child has keys that this map still assigns to its parent.
                let knows_parts =
                    |map: &ClusterMap| parts.iter().all(|part| map.keyspace_of(part.participant.group).is_some());
                if self.map.as_deref().is_none_or(knows_parts) {
                    self.note_written(&parts);
                }
                self.end(now, TransactionOutcome::Committed)
            }
            Ok(Reply::ConditionFailed { receipts, group, condition, current }) => {
                self.observe(&receipts);
                self.found_accounts |= self.job() == Some(&Job::Open);
                self.condition_failed(now, group, condition, current);
                self.end(now, TransactionOutcome::Failed)
            }
            Ok(Reply::State { state, .. }) => match state {
                TransactionState::Decided(Decision::Committed { .. }) | TransactionState::Resolved { .. } => {
                    self.end(now, TransactionOutcome::Committed)
                }
                TransactionState::Decided(Decision::Aborted(_)) => self.end(now, TransactionOutcome::Failed),
                TransactionState::Expired => self.end(now, TransactionOutcome::Unknown),
                TransactionState::Prepared { .. } | TransactionState::NotSeen => self.on_unknown_outcome(now),
            },
            Err(error) => self.on_error(now, &error),
        }
    }

    fn on_error(&mut self, now: Time, error: &RequestError) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        let is_definite = match error {
            RequestError::Aborted { cause, .. } => {
                if cause.is_worth_a_retry() && self.rng.percent(70) {
                    self.retried_job = Some((open.job.clone(), open.priority));
                }
                open.phase == Phase::Committing
            }
            RequestError::Unknown { .. } => false,
            RequestError::OutcomeExpired if open.phase == Phase::Reading => true,
            RequestError::OutcomeExpired => {
                let is_read_only = open.commit.as_ref().is_some_and(|commit| commit.writes.is_empty());
                let outcome = if is_read_only { TransactionOutcome::Failed } else { TransactionOutcome::Unknown };
                return self.end(now, outcome);
            }
            _ => !open.may_be_applied && open.phase == Phase::Committing,
        };
        if is_definite {
            return self.end(now, TransactionOutcome::Failed);
        }
        self.on_unknown_outcome(now)
    }

    /// Handles a group's response to a single-key operation that uses no coordinator.
    pub fn on_group_response(&mut self, now: Time, result: Result<Answered, RequestError>) -> ClientAction {
        self.awaited = None;
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        match result {
            Ok(Answered { answer: Answer::Values(values), receipt }) => {
                self.observe(&[receipt]);
                self.choose_writes(now, &[observed(values.into_iter().next().flatten())])
            }
            Ok(Answered { answer: Answer::Rows { rows, .. }, receipt }) => {
                let key = open.items[0].key.key.clone();
                self.observe(&[receipt]);
                let row = rows.into_iter().find(|(found, _)| *found == key);
                self.choose_writes(now, &[observed(row.map(|(_, value)| value))])
            }
            Ok(Answered { answer: answer @ Answer::Written(_), receipt }) => {
                self.observe(&[receipt]);
                let applied = matches!(answer.written(), Some([WriteOutcome::Applied { .. }, ..]));
                let outcome = if applied { TransactionOutcome::Committed } else { TransactionOutcome::Failed };
                self.end(now, outcome)
            }
            Ok(_) | Err(RequestError::Unknown { .. }) => self.on_unknown_outcome(now),
            Err(_) => self.end(now, TransactionOutcome::Failed),
        }
    }

    fn observe(&mut self, receipts: &[Receipt]) {
        for receipt in receipts {
            let position = receipt.position();
            self.session.observe(receipt.group, position);
        }
    }

    /// Commits on the condition that no key has changed since it was read. By default, the commit has a read check for
    /// each key. With `uses_conditions`, written keys and keys at odd indexes get a key condition instead.
    fn commit(
        &mut self,
        now: Time,
        seen: &[Observed],
        values: Vec<Option<Bytes>>,
        uses_conditions: bool,
    ) -> ClientAction {
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        let mut commit = CommitRequest {
            id: open.id,
            priority: open.priority,
            session: self.session.clone(),
            ..CommitRequest::default()
        };
        for (index, ((item, observed), value)) in open.items.iter().zip(seen).zip(values).enumerate() {
            let uses_conditions = uses_conditions && (value.is_some() || index % 2 == 1);
            add_to_commit(&mut commit, item, observed, value, uses_conditions);
        }
        open.seen = seen.to_vec();
        open.commit = Some(Box::new(commit));
        open.phase = Phase::Committing;
        self.next_call(now)
    }

    fn write_without_coordinator(&mut self, now: Time, seen: &Observed, value: Bytes) -> ClientAction {
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        let item = &open.items[0];
        let op = WriteOp {
            key: item.key.key.clone(),
            condition: unchanged(seen),
            mutation: Mutation::Put { value, ttl: None },
            context: Default::default(),
        };
        // Each write uses a new client id with the current issue time, so that its idempotency key is never rejected as
        // expired.
        let idempotency = IdempotencyKey {
            client: ClientId((self.number as u64 + 1) * 1_000_000 + self.ids),
            sequence: Sequence(1),
            issued_at_ms: WALL_ORIGIN_MS + now / MS + self.ids_ahead_ms,
            low_water: Sequence(1),
        };
        open.write = Some(Operation::Write(vec![WriteRequest {
            seen: self.session.groups.get(&item.at.group).copied(),
            ..WriteRequest::new(Some(idempotency), vec![op])
        }]));
        open.phase = Phase::Committing;
        self.next_call(now)
    }

    fn end(&mut self, now: Time, outcome: TransactionOutcome) -> ClientAction {
        let Some(open) = self.open.take() else {
            return ClientAction::Done;
        };
        match outcome {
            TransactionOutcome::Committed => self.tally.ok += 1,
            TransactionOutcome::Failed => self.tally.failed += 1,
            TransactionOutcome::Unknown => self.tally.unknown += 1,
        }
        if outcome == TransactionOutcome::Unknown || self.retried_job.as_ref().is_some_and(|(job, _)| *job != open.job)
        {
            self.retried_job = None;
        }
        match open.ticket {
            Ticket::Lists(ticket) => self.log.end(ticket, now, outcome),
            Ticket::Transfer(ticket) => self.bank.end(ticket, now, outcome),
            Ticket::None => {}
        }
        let is_definite = !open.is_unanswered || outcome != TransactionOutcome::Failed;
        self.last = is_definite.then_some((open.id, outcome));
        let repeatable = outcome == TransactionOutcome::Committed && !open.is_reused;
        self.last_commit = open.commit.filter(|commit| repeatable && !commit.writes.is_empty());
        ClientAction::Done
    }

    /// Returns whether the bank's accounts exist after `job`, the client's last job.
    #[must_use]
    pub fn has_opened_accounts(&self, job: &Job) -> bool {
        self.found_accounts || (*job == Job::Open && matches!(self.last, Some((_, TransactionOutcome::Committed))))
    }

    /// Returns the current job.
    #[must_use]
    pub fn job(&self) -> Option<&Job> {
        self.open.as_ref().map(|open| &open.job)
    }
}
