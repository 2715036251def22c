//! Simulated clients of transactions. Each client runs one transaction at a time and logs the responses.
//!
//! A client reads through a coordinator, chooses its writes and commits. After a timeout or `UNKNOWN`, it resends the
//! commit to any coordinator, or asks a coordinator to settle the transaction. Some clients disconnect instead. After
//! an abort, the client retries the transaction with a new id, new elements and the priority of the first attempt. Some
//! operations use a single key without a coordinator: a read, then a write that is conditional on the version read.
//!
//! A client is a state machine. The simulated world delivers its calls, responses and timeouts.

mod writes;

use super::jobs::{ClientAction, Job, observed, plain_read, require, unchanged};
use super::plan::TransactionPlan;
use super::twins::ReusedId;
use super::workload::{CoordinatorRequest, Item, Workload, balance, decode, encode, reads_of};
use crate::sim::client::Tally;
use crate::sim::rng::Rng;
use crate::sim::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use bytes::Bytes;
use fulcrum_checker::bank::{BankLog, TransferTicket};
use fulcrum_checker::{Element, Step, TransactionLog, TransactionOutcome, TransactionTicket};
use fulcrum_cluster::ClusterMap;
use fulcrum_coordinator::CommitRequest;
use fulcrum_two_phase::Reply;
use fulcrum_types::{
    AbortCause, Answer, Answered, ClientId, Decision, IdempotencyKey, Mutation, Observed, Operation, Participant,
    Priority, Receipt, RequestError, Sequence, SessionToken, TransactionId, TransactionState, WriteOp, WriteOutcome,
    WriteRequest,
};
use std::sync::Arc;

pub(super) enum Ticket {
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

pub(super) struct ActiveTransaction {
    job: Job,
    pub(super) id: TransactionId,
    pub(super) priority: Priority,
    began: Time,
    until: Time,
    pub(super) ticket: Ticket,
    phase: Phase,
    pub(super) items: Vec<Item>,
    /// For each part of a read, the items that its values belong to.
    places: Vec<Vec<usize>>,
    pub(super) commit: Option<Box<CommitRequest>>,
    write: Option<Operation>,
    /// Whether an earlier commit may have taken effect.
    ambiguous: bool,
    /// Whether an earlier attempt of a read-only commit got no response. A read-only commit changes no state, so the
    /// outcome of a retry may differ from the outcome of the unanswered attempt.
    unanswered: bool,
    sends: u32,
    pub(super) seen: Vec<Observed>,
    /// Whether the client also used this transaction's id for another transaction. If so, a lookup by id cannot give
    /// the outcome of this transaction.
    pub(super) reused: bool,
}

/// A client.
pub struct Client {
    /// The outcomes of its transactions.
    pub tally: Tally,
    /// The last transaction, with the outcome that the client knows.
    pub last: Option<(TransactionId, TransactionOutcome)>,
    pub(super) number: usize,
    /// How far the issue time of new transaction ids is ahead of true time, in milliseconds.
    pub(super) ids_ahead_ms: u64,
    /// The map that assigns keys to groups. `None` in runs without moves, where the assignment never changes.
    pub(super) map: Option<Arc<ClusterMap>>,
    banker: bool,
    pub(super) chosen: TransactionPlan,
    pub(super) rng: Rng,
    pub(super) log: TransactionLog,
    bank: BankLog,
    session: SessionToken,
    ids: u64,
    pub(super) elements: u64,
    attempts: u64,
    awaited: Option<u64>,
    pub(super) open: Option<ActiveTransaction>,
    again: Option<(Job, Priority)>,
    /// Whether the bank accounts already existed when the client tried to create them.
    found_open: bool,
    /// The commit request of the client's last transaction.
    pub(super) last_commit: Option<Box<CommitRequest>>,
    pub(super) twin: Option<ReusedId>,
}

impl Client {
    pub(super) fn new(number: usize, chosen: &TransactionPlan, mut rng: Rng) -> Self {
        let id = ClientId(number as u64 + 1);
        Self {
            tally: Tally::default(),
            last: None,
            number,
            ids_ahead_ms: 0,
            map: None,
            banker: number > 0 && rng.percent(chosen.bankers),
            chosen: chosen.clone(),
            rng,
            log: TransactionLog::new(id),
            bank: BankLog::new(id),
            session: SessionToken::default(),
            ids: 0,
            elements: 0,
            attempts: 0,
            awaited: None,
            open: None,
            again: None,
            found_open: false,
            last_commit: None,
            twin: None,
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
    pub fn think(&mut self) -> Time {
        // Pause for at least a nanosecond, so that transactions of one client do not overlap.
        1 + self.rng.skewed(0, self.chosen.think_max)
    }

    /// Selects a coordinator.
    pub fn pick(&mut self, coordinators: usize) -> usize {
        self.rng.below(coordinators as u64) as usize
    }

    /// Starts a random job from the configured workload mix. Bank clients first create the accounts.
    pub fn begin(&mut self, now: Time, workload: &Workload) -> ClientAction {
        let (job, priority) = match self.again.take() {
            Some((job, priority)) => (job, Some(priority)),
            None => (self.choose(workload), None),
        };
        self.start(now, workload, job, priority)
    }

    fn choose(&mut self, workload: &Workload) -> Job {
        let plain = self.rng.percent(self.chosen.plain);
        if !self.banker {
            let list = self.rng.below(workload.lists.len() as u64) as usize;
            if plain {
                return Job::Plain { list, append: self.rng.percent(50), scan: self.rng.percent(20) };
            }
            return self.choose_lists(workload);
        }
        if !workload.opened {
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
            tested: self.rng.percent(25),
            consistent: self.rng.percent(50),
        }
    }

    /// Starts a job.
    pub fn start(&mut self, now: Time, workload: &Workload, job: Job, priority: Option<Priority>) -> ClientAction {
        self.ids += 1;
        let before = self.rng.one_of(&self.chosen.issued_before_ms.clone());
        let id = TransactionId::new(
            WALL_ORIGIN_MS + now / MS + self.ids_ahead_ms - before,
            self.number as u64 + 1,
            self.ids,
        );
        let list = |place: &usize| workload.lists[*place].clone();
        let account = |place: &usize| workload.accounts[*place].clone();
        let items = match &job {
            Job::Lists { touched, .. } => touched.iter().map(|(place, _)| list(place)).collect(),
            Job::Plain { list: place, .. } => vec![list(place)],
            Job::Transfer { from, to, .. } => vec![account(from), account(to)],
            Job::Rewrite(place) => vec![account(place)],
            Job::Statement | Job::Open => workload.accounts.clone(),
        };
        let ticket = match &job {
            Job::Lists { .. } | Job::Plain { .. } => Ticket::Lists(self.log.begin(now)),
            Job::Transfer { from, to, amount } => Ticket::Transfer(self.bank.begin(now, *from, *to, *amount as u64)),
            _ => Ticket::None,
        };
        self.open = Some(ActiveTransaction {
            id,
            priority: priority.unwrap_or(Priority(id)),
            began: now,
            until: now + self.chosen.timeout + 2 * SEC,
            ticket,
            phase: Phase::Reading,
            items,
            places: Vec::new(),
            commit: None,
            write: None,
            ambiguous: false,
            unanswered: false,
            sends: 0,
            seen: Vec::new(),
            reused: false,
            job,
        });
        self.again(now)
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
    pub fn again(&mut self, now: Time) -> ClientAction {
        self.route(self.map.clone());
        self.attempts += 1;
        self.awaited = Some(self.attempts);
        let timeout = self.rng.range(self.chosen.timeout / 4, self.chosen.timeout);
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
                let want = CoordinatorRequest::Read { id: open.id, parts, consistent };
                let copies = 1;
                ClientAction::Call { copies, want, timeout }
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
            return ClientAction::Ask { to, operation, timeout };
        }
        let Some(commit) = open.commit.clone() else {
            return ClientAction::Done;
        };
        let writes = !commit.writes.is_empty();
        if writes && open.sends == 1 && matches!(open.job, Job::Lists { .. }) && self.rng.percent(self.chosen.reused) {
            self.use_id_twice(now);
        }
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        if writes && self.rng.percent(self.chosen.vanishing) {
            let want = CoordinatorRequest::Commit(commit);
            self.awaited = None;
            self.end(now, TransactionOutcome::Unknown);
            return ClientAction::Vanish(want);
        }
        let copies = if writes && self.rng.percent(self.chosen.doubled) { 2 } else { 1 };
        open.ambiguous |= copies > 1;
        ClientAction::Call { copies, want: CoordinatorRequest::Commit(commit), timeout }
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
        let want = CoordinatorRequest::LookUp {
            id: open.id,
            places,
            home_slot: settle.and(self.map.as_ref()).zip(home).map(slot),
            settle,
        };
        let copies = 1;
        ClientAction::Call { copies, want, timeout }
    }

    /// Handles a call that got no response in time.
    pub fn silence(&mut self, now: Time) -> ClientAction {
        self.awaited = None;
        self.unsure(now)
    }

    /// Handles an unknown outcome. The client retries, looks up the outcome or gives up.
    fn unsure(&mut self, now: Time) -> ClientAction {
        let at = now + self.rng.skewed(MS, 50 * MS);
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        let reads_only = open.commit.as_ref().is_none_or(|commit| commit.writes.is_empty()) && open.write.is_none();
        if reads_only {
            open.unanswered = true;
            if now < open.until {
                return ClientAction::Again(at);
            }
            return self.end(now, TransactionOutcome::Failed);
        }
        open.ambiguous = true;
        let plain = open.write.is_some();
        // Retry for up to 4 s past the deadline if the client can still learn the outcome. Fewer unknown outcomes let
        // the checker reach a verdict on more histories.
        if plain || open.reused && open.sends > 3 || now > open.until + 4 * SEC || self.rng.percent(4) {
            return self.end(now, TransactionOutcome::Unknown);
        }
        let settles = open.phase == Phase::Settling || open.sends > 3 || self.rng.percent(35);
        if settles && !open.reused {
            open.phase = Phase::Settling;
        }
        ClientAction::Again(at)
    }

    /// Handles a response from a coordinator.
    pub fn hears(&mut self, now: Time, result: Result<Reply, RequestError>) -> ClientAction {
        self.awaited = None;
        match result {
            Ok(Reply::Values { parts, receipts }) => {
                self.observe(&receipts);
                let Some(open) = &self.open else {
                    return ClientAction::Done;
                };
                let mut seen = vec![Observed::default(); open.items.len()];
                for (places, part) in open.places.iter().zip(parts) {
                    for (place, observed) in places.iter().zip(part.observed) {
                        seen[*place] = observed;
                    }
                }
                self.has_read(now, &seen)
            }
            Ok(Reply::Committed { receipts, parts, as_planned, .. }) => {
                self.observe(&receipts);
                // The parts of a decision from before a move can name groups that no longer own the keys.
                if as_planned || self.map.is_none() {
                    self.note_written(&parts);
                }
                self.end(now, TransactionOutcome::Committed)
            }
            Ok(Reply::ConditionFailed { receipts, group, condition, current }) => {
                self.observe(&receipts);
                self.found_open |= self.job() == Some(&Job::Open);
                self.condition_failed(now, group, condition, current);
                self.end(now, TransactionOutcome::Failed)
            }
            Ok(Reply::State { state, .. }) => match state {
                TransactionState::Decided(Decision::Committed { .. }) => self.end(now, TransactionOutcome::Committed),
                TransactionState::Decided(Decision::Aborted(_)) => self.end(now, TransactionOutcome::Failed),
                TransactionState::Expired => self.end(now, TransactionOutcome::Unknown),
                TransactionState::Promised { .. } | TransactionState::NotSeen => self.unsure(now),
            },
            Err(error) => self.refused(now, &error),
        }
    }

    fn refused(&mut self, now: Time, error: &RequestError) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        let definite = match error {
            RequestError::Aborted { cause, .. } => {
                if cause.is_worth_a_retry() && self.rng.percent(70) {
                    self.again = Some((open.job.clone(), open.priority));
                }
                open.phase == Phase::Committing
            }
            RequestError::Unknown { .. } => false,
            RequestError::OutcomeExpired if open.phase == Phase::Reading => true,
            RequestError::OutcomeExpired => {
                let reads_only = open.commit.as_ref().is_some_and(|commit| commit.writes.is_empty());
                let outcome = if reads_only { TransactionOutcome::Failed } else { TransactionOutcome::Unknown };
                return self.end(now, outcome);
            }
            _ => !open.ambiguous && open.phase == Phase::Committing,
        };
        if definite {
            return self.end(now, TransactionOutcome::Failed);
        }
        self.unsure(now)
    }

    /// Handles a group's response to a single-key operation that uses no coordinator.
    pub fn is_answered(&mut self, now: Time, result: Result<Answered, RequestError>) -> ClientAction {
        self.awaited = None;
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        match result {
            Ok(Answered { answer: Answer::Values(values), receipt }) => {
                self.observe(&[receipt]);
                self.has_read(now, &[observed(values.into_iter().next().flatten())])
            }
            Ok(Answered { answer: Answer::Rows { rows, .. }, receipt }) => {
                let key = open.items[0].key.key.clone();
                self.observe(&[receipt]);
                let row = rows.into_iter().find(|(found, _)| *found == key);
                self.has_read(now, &[observed(row.map(|(_, value)| value))])
            }
            Ok(Answered { answer: answer @ Answer::Written(_), receipt }) => {
                self.observe(&[receipt]);
                let applied = matches!(answer.written(), Some([WriteOutcome::Applied { .. }, ..]));
                let outcome = if applied { TransactionOutcome::Committed } else { TransactionOutcome::Failed };
                self.end(now, outcome)
            }
            Ok(_) | Err(RequestError::Unknown { .. }) => self.unsure(now),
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
    /// each key. If `tested` is true, written keys and keys at odd indexes get an explicit key condition instead of a
    /// read check.
    fn commit(&mut self, now: Time, seen: &[Observed], values: Vec<Option<Bytes>>, tested: bool) -> ClientAction {
        let Some(open) = &mut self.open else {
            return ClientAction::Done;
        };
        let mut commit = CommitRequest {
            id: open.id,
            priority: open.priority,
            session: self.session.clone(),
            ..CommitRequest::default()
        };
        for (place, ((item, observed), value)) in open.items.iter().zip(seen).zip(values).enumerate() {
            let tested = tested && (value.is_some() || place % 2 == 1);
            require(&mut commit, item, observed, value, tested);
        }
        open.seen = seen.to_vec();
        open.commit = Some(Box::new(commit));
        open.phase = Phase::Committing;
        self.again(now)
    }

    fn write_plainly(&mut self, now: Time, seen: &Observed, value: Bytes) -> ClientAction {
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
            idempotency: Some(idempotency),
            seen: self.session.groups.get(&item.at.group).copied(),
            ops: vec![op],
            quorum: 0,
        }]));
        open.phase = Phase::Committing;
        self.again(now)
    }

    pub(super) fn end(&mut self, now: Time, outcome: TransactionOutcome) -> ClientAction {
        let Some(open) = self.open.take() else {
            return ClientAction::Done;
        };
        match outcome {
            TransactionOutcome::Committed => self.tally.ok += 1,
            TransactionOutcome::Failed => self.tally.failed += 1,
            TransactionOutcome::Unknown => self.tally.unknown += 1,
        }
        if outcome == TransactionOutcome::Unknown || self.again.as_ref().is_some_and(|(job, _)| *job != open.job) {
            self.again = None;
        }
        match open.ticket {
            Ticket::Lists(ticket) => self.log.end(ticket, now, outcome),
            Ticket::Transfer(ticket) => self.bank.end(ticket, now, outcome),
            Ticket::None => {}
        }
        let is_definite = !open.unanswered || outcome != TransactionOutcome::Failed;
        self.last = is_definite.then_some((open.id, outcome));
        let repeatable = outcome == TransactionOutcome::Committed && !open.reused;
        self.last_commit = open.commit.filter(|commit| repeatable && !commit.writes.is_empty());
        ClientAction::Done
    }

    /// Returns whether the bank's accounts exist after `job`, the client's last job.
    #[must_use]
    pub fn has_opened(&self, job: &Job) -> bool {
        self.found_open || (*job == Job::Open && matches!(self.last, Some((_, TransactionOutcome::Committed))))
    }

    /// Returns the current job.
    #[must_use]
    pub fn job(&self) -> Option<&Job> {
        self.open.as_ref().map(|open| &open.job)
    }
}
