//! A bank workload on two groups of one node. Simulated coordinators transfer money between accounts and can die at any
//! step. Audits read all accounts. The node crashes at random. The tests check only what clients can observe.

mod bank;
mod story;

use super::fake::at;
use crate::kv::verdict_of;
use bank::{ACCOUNTS, Bank, OPENING, Result, answer_of, balance};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::*;
use std::collections::BTreeMap;

/// A transfer and the coordinator that runs it.
struct Transfer {
    id: TransactionId,
    from: usize,
    to: usize,
    amount: i64,
    /// If true, the transaction transfers no money. Instead, it writes the memo key of the participant that is not the
    /// home group.
    memo: bool,
    waits: BTreeMap<u64, Participant>,
    step: Step,
    /// The coordinator is stalled until this moment.
    stalled_until: u64,
}

enum Step {
    Reading(BTreeMap<GroupId, Observed>),
    /// The participant that is not the home group is preparing. The field holds the prepare that the coordinator sends
    /// to the home group afterwards.
    Preparing(PrepareRequest),
    Committing,
    Deciding,
    Resolving(usize),
}

impl Transfer {
    fn fingerprint(&self) -> Fingerprint {
        Fingerprint(u128::from(self.id.sequence.0))
    }

    fn sides(&self, bank: &Bank) -> [(Bytes, Participant); 2] {
        [bank.accounts[self.from].clone(), bank.accounts[self.to].clone()]
    }

    fn read(&mut self, bank: &mut Bank) {
        for (key, owner) in self.sides(bank) {
            let read = TransactionOperation::Read { begun_at_ms: self.id.begun_at_ms, seen: None, keys: vec![key] };
            self.waits.insert(bank.begin(owner, read), owner);
        }
        self.step = Step::Reading(BTreeMap::new());
    }

    fn prepare(&mut self, bank: &mut Bank, seen: &BTreeMap<GroupId, Observed>) {
        let sides = self.sides(bank);
        let participants: Vec<Participant> = sides.iter().map(|(_, owner)| *owner).collect();
        let mut requests = Vec::new();
        for ((key, owner), delta) in sides.iter().zip([-self.amount, self.amount]) {
            let seen = &seen[&owner.group];
            let value = Bytes::from((balance(seen) + delta).to_string());
            let mutation = Mutation::Put { value, ttl: None };
            let mut part = Part {
                reads: vec![seen.check(key.clone())],
                conditions: vec![],
                writes: vec![KeyWrite::new(key.clone(), mutation)],
            };
            if self.memo && *owner != participants[0] {
                let value = Bytes::from(self.id.to_string());
                part.reads.clear();
                part.writes = vec![KeyWrite::new(bank.memos[&owner.group].clone(), Mutation::Put { value, ttl: None })];
            }
            requests.push(PrepareRequest {
                id: self.id,
                priority: Priority(self.id),
                fingerprint: self.fingerprint(),
                home: participants[0],
                participants: participants.clone(),
                seen: None,
                votes: Vec::new(),
                part,
            });
        }
        let (Some(other), Some(home)) = (requests.pop(), requests.pop()) else {
            return;
        };
        self.ask_to_prepare(bank, participants[1], other);
        self.step = Step::Preparing(home);
    }

    fn ask_to_prepare(&mut self, bank: &mut Bank, owner: Participant, request: PrepareRequest) {
        let request = TransactionOperation::Prepare(Box::new(request));
        self.waits.insert(bank.begin(owner, request), owner);
    }

    fn decide(&mut self, bank: &mut Bank, cause: AbortCause) {
        let home = self.sides(bank)[0].1;
        let decide = Decide { id: self.id, fingerprint: Some(self.fingerprint()), cause, home_slot: None };
        self.waits = BTreeMap::from([(bank.begin(home, TransactionOperation::Decide(decide)), home)]);
        self.step = Step::Deciding;
    }

    fn resolve(&mut self, bank: &mut Bank, verdict: Verdict) {
        let other = self.sides(bank)[1].1;
        let resolve = TransactionOperation::Resolve(vec![Resolution { id: self.id, verdict }]);
        self.waits = BTreeMap::from([(bank.begin(other, resolve), other)]);
        self.step = Step::Resolving(1);
    }

    /// Handles the responses that have arrived. Returns false if the transfer has ended or its coordinator gave up.
    fn go_on(&mut self, bank: &mut Bank, reported: &mut BTreeMap<TransactionId, bool>) -> bool {
        let answered: Vec<u64> = self.waits.keys().copied().filter(|id| bank.replies.contains_key(id)).collect();
        for id in answered {
            let (Some(owner), Some(result)) = (self.waits.remove(&id), bank.replies.remove(&id)) else {
                continue;
            };
            if !self.take_in(bank, reported, owner, result.map(answer_of)) {
                return false;
            }
        }
        true
    }

    fn take_in(
        &mut self,
        bank: &mut Bank,
        reported: &mut BTreeMap<TransactionId, bool>,
        owner: Participant,
        result: Result<TransactionAnswer>,
    ) -> bool {
        use TransactionAnswer as A;
        let not_prepared = AbortCause::NotPrepared { group: owner.group };
        match (&mut self.step, result) {
            (Step::Reading(seen), Ok(A::Observations(found))) => {
                seen.insert(owner.group, found.observed[0].clone());
                if seen.len() == 2 {
                    let seen = seen.clone();
                    self.prepare(bank, &seen);
                }
                true
            }
            (Step::Preparing(home), Ok(A::Vote(Vote::Prepared { version }))) => {
                let mut home = home.clone();
                let participant = owner;
                home.votes = vec![CommittedPart { participant, version }];
                self.ask_to_prepare(bank, home.home, home);
                self.step = Step::Committing;
                true
            }
            (Step::Preparing(_), Ok(A::Vote(Vote::Refused(cause)))) => {
                reported.insert(self.id, false);
                self.decide(bank, cause);
                true
            }
            (Step::Committing, Ok(A::Vote(Vote::Refused(cause)))) => {
                self.decided(bank, reported, &Decision::Aborted(cause));
                true
            }
            (Step::Committing, Ok(A::Vote(Vote::Decided(decision)))) | (Step::Deciding, Ok(A::Decision(decision))) => {
                self.decided(bank, reported, &decision);
                true
            }
            (Step::Preparing(_) | Step::Committing, _) => {
                self.decide(bank, not_prepared);
                true
            }
            (Step::Resolving(1), Ok(_)) if reported.get(&self.id) == Some(&true) => {
                let home = self.sides(bank)[0].1;
                let forget = TransactionOperation::Forget(vec![self.id]);
                self.waits = BTreeMap::from([(bank.begin(home, forget), home)]);
                self.step = Step::Resolving(2);
                true
            }
            _ => false,
        }
    }

    fn decided(&mut self, bank: &mut Bank, reported: &mut BTreeMap<TransactionId, bool>, decision: &Decision) {
        let committed = matches!(decision, Decision::Committed { .. });
        let before = reported.insert(self.id, committed);
        assert!(before.is_none_or(|before| before == committed), "{}: reported as committed and as aborted", self.id);
        self.resolve(bank, verdict_of(decision));
    }
}
