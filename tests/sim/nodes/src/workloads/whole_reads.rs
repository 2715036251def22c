//! Simulated routers that read the lists and accounts of the transactions as whole batches and scans.
//!
//! **Real code:** the rule [`WholeRead`], and the nodes. **Simulated:** the routers' requests, and their table of known
//! positions. A router drops a result that is not whole, and takes no cut. It drops the keys of a failed group.

use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::workloads::transactions::workload::{Item, balance, decode};
use crate::world::group_calls::Owner;
use crate::world::{RunFailure, SimulationEvent, World};
use bytes::Bytes;
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::whole_reads::{self, WholeResult};
use fulcrum_checker::{Step, Transaction, TransactionHistory, TransactionKey, TransactionLog, TransactionOutcome};
use fulcrum_types::whole_read::applied_position;
use fulcrum_types::{
    Answer, Answered, AppliedPositions, ClientId, Direction, KeyRange, Level, Observed, Operation, Participant, Query,
    ReadRequest, Receipt, RequestError, ScanQuery, SlotSet, StalenessBasis, TransactionAnswer, VersionedValue, Vote,
    WholeRead,
};
use std::collections::BTreeMap;

const ROUTERS: usize = 2;
/// How long a router waits for a group.
const READ_WITHIN: Time = 600 * MS;
/// The client id of all readers in the checkers' logs.
const READER: ClientId = ClientId(9_100);

type Values = BTreeMap<TransactionKey, Option<VersionedValue>>;

/// Returns the endpoint of a router. No other client has its number.
pub(crate) fn endpoint_of(router: usize) -> Endpoint {
    Endpoint::Client(9_100 + router as u64)
}

/// The routers of a run, and their whole results.
pub(crate) struct WholeReads {
    rng: Rng,
    routers: Vec<Router>,
    results: Vec<FinishedRead>,
}

#[derive(Default)]
struct Router {
    known: AppliedPositions,
    read: Option<PendingRead>,
}

struct PendingRead {
    began: Time,
    proof: WholeRead,
    /// Whether the requests in flight are the first part of a long read, which has no keys.
    is_first_part: bool,
    in_flight: BTreeMap<Participant, Part>,
    values: Values,
}

/// The request to one group.
struct Part {
    request: ReadRequest,
    /// The keys of the workload that the group owns.
    keys: Vec<Bytes>,
}

struct FinishedRead {
    began: Time,
    ended: Time,
    values: Values,
}

impl FinishedRead {
    /// Returns `None` if the read has not covered the item.
    fn observed(&self, item: &Item) -> Option<Observed> {
        Some(Observed { value: self.values.get(&item.key)?.clone(), ..Observed::default() })
    }
}

impl Router {
    fn learn(&mut self, receipt: &Receipt) {
        self.known.insert(receipt.group, applied_position(receipt));
    }
}

impl WholeReads {
    pub(crate) fn new(plan: &Plan) -> Self {
        let routers = if plan.has(Feature::WholeReads) { ROUTERS } else { 0 };
        let routers = (0..routers).map(|_| Router::default()).collect();
        Self { rng: Feature::WholeReads.rng(plan.seed).fork(), routers, results: Vec::new() }
    }

    /// The first router also runs the coordinators, and learns from their commits.
    pub(crate) fn on_coordinator_response(&mut self, result: &Result<Answered, RequestError>) {
        if let Some(router) = self.routers.first_mut()
            && let Ok(Answered { answer: Answer::Transaction(answer), receipt }) = result
            && matches!(answer, TransactionAnswer::Resolved(_) | TransactionAnswer::Vote(Vote::Decided(_)))
        {
            router.learn(receipt);
        }
    }
}

impl PendingRead {
    /// Stores the keys that a response covers. Returns the request for the next page of a scan.
    fn store(&mut self, at: Participant, mut part: Part, answer: Answer) -> Result<Option<Part>, String> {
        let named = |key: &Bytes| TransactionKey { keyspace: at.keyspace, key: key.clone() };
        match (&mut part.request.query, answer) {
            (Query::Get { keys, .. }, Answer::Values(values)) => {
                self.values.extend(keys.iter().map(named).zip(values));
                Ok(None)
            }
            (Query::Scan(scan), Answer::Rows { rows, next }) => {
                let covered = scan.range.covered(scan.direction, next.as_ref());
                self.values.extend(part.keys.iter().filter(|key| covered.contains(key)).map(|key| (named(key), None)));
                self.values.extend(rows.into_iter().map(|(key, row)| (named(&key), Some(row))));
                let Some(next) = next else { return Ok(None) };
                scan.range = scan.range.rest(scan.direction, next);
                Ok(Some(part))
            }
            (query, answer) => Err(format!("unexpected response to {query:?}: {answer:?}")),
        }
    }
}

impl World {
    pub(crate) fn begin_whole_reads(&mut self) {
        (0..self.whole_reads.routers.len()).for_each(|number| self.schedule_whole_read(number));
    }

    fn schedule_whole_read(&mut self, number: usize) {
        self.queue.at(self.now + self.whole_reads.rng.skewed(MS, 200 * MS), SimulationEvent::WholeRead(number));
    }

    /// Begins a read, or the second part of a long one.
    pub(crate) fn wake_whole_reader(&mut self, number: usize) {
        if !self.has_load {
            return;
        }
        let WholeReads { rng, routers, .. } = &mut self.whole_reads;
        let Router { known, read } = &mut routers[number];
        let read = read.get_or_insert_with(|| PendingRead {
            began: self.now,
            proof: WholeRead::begin(known.clone()),
            is_first_part: rng.percent(20),
            in_flight: BTreeMap::new(),
            values: Values::new(),
        });

        let is_first_part = read.is_first_part;
        for (at, part) in self.draw_parts(number, is_first_part) {
            self.send_part(number, at, part);
        }
    }

    /// Returns the requests of a batch or a scan. They cover all groups of the router's map, or some of them.
    fn draw_parts(&mut self, number: usize, is_first_part: bool) -> Vec<(Participant, Part)> {
        let map = self.map_at(endpoint_of(number));
        let workload = &self.transactions.workload;
        let rng = &mut self.whole_reads.rng;
        let mut groups = Vec::from_iter(map.keyspaces().keys().flat_map(|keyspace| map.participants_of(*keyspace)));
        if !is_first_part && rng.percent(50) {
            rng.shuffle(&mut groups);
            groups.truncate(rng.range(1, 2) as usize);
        }

        let is_scan = rng.percent(50);
        let scan = ScanQuery::new(KeyRange::default(), rng.one_of(&[1, 2, 100]), 100_000);
        let scan = ScanQuery { direction: Direction::reverse_if(rng.percent(50)), ..scan };
        let part = |at: Participant| {
            let items = workload.lists.iter().chain(&workload.accounts).map(|item| &item.key);
            let owned = items.filter(|key| map.group_of(key.keyspace, &key.key) == Some(at.group));
            let keys = Vec::from_iter(owned.map(|key| key.key.clone()));
            let (query, slots): (_, Option<SlotSet>) = match (is_first_part, is_scan) {
                (true, _) => (Query::get(Vec::new()), None),
                (_, true) => (Query::Scan(scan.clone()), Some(map.keyspaces()[&at.keyspace].slots.set_of(at.group))),
                (_, false) => (Query::get(keys.clone()), None),
            };
            let request = ReadRequest { slots: slots.map(Box::new), ..ReadRequest::new(Level::Linearizable, query) };
            (at, Part { request, keys })
        };
        groups.into_iter().map(part).collect()
    }

    fn send_part(&mut self, number: usize, at: Participant, part: Part) {
        let operation = Operation::Read(part.request.clone());
        let Some(read) = &mut self.whole_reads.routers[number].read else { return };
        read.in_flight.insert(at, part);
        self.call_group(Owner::WholeRead(number), at, operation, READ_WITHIN);
    }

    pub(crate) fn on_whole_response(&mut self, number: usize, at: Participant, result: Result<Answered, RequestError>) {
        let router = &mut self.whole_reads.routers[number];
        let Some(part) = router.read.as_mut().and_then(|read| read.in_flight.remove(&at)) else { return };
        if let Ok(Answered { answer, receipt }) = result {
            router.learn(&receipt);
            if receipt.basis == StalenessBasis::ReadLease {
                self.record.count(Situation::WholeReadAtBackup);
            }
            let Some(read) = &mut router.read else { return };
            read.proof.add(&receipt);
            match read.store(at, part, answer) {
                Ok(Some(next)) => return self.send_part(number, at, next),
                Ok(None) => {}
                Err(reason) => return self.fail("whole reads", reason),
            }
        }

        if let Some(read) = router.read.take_if(|read| read.in_flight.is_empty()) {
            self.end_part(number, read);
            self.schedule_whole_read(number);
        }
    }

    fn end_part(&mut self, number: usize, mut read: PendingRead) {
        if read.is_first_part && read.proof.is_whole_part() {
            read.is_first_part = false;
            read.proof.continue_after_part();
            self.whole_reads.routers[number].read = Some(read);
        } else if !read.proof.is_whole() {
            self.record.count(Situation::ReadNotWhole);
        } else if !read.values.is_empty() {
            self.record.count(if read.proof.is_continued() {
                Situation::WholeReadContinued
            } else {
                Situation::WholeRead
            });
            self.whole_reads.results.push(FinishedRead { began: read.began, ended: self.now, values: read.values });
        }
    }

    /// Checks the results against the writes of lists. Returns them as reads, which must fit into the serial order.
    /// Beside plain writes, each key is a read of its own.
    pub(crate) fn check_lists_of_whole_reads(
        &self,
        history: &TransactionHistory,
    ) -> Result<TransactionLog, RunFailure> {
        let failure = |reason| RunFailure::new("whole reads", reason);
        let mut results = Vec::new();
        for read in &self.whole_reads.results {
            let list = |item: &Item| Some(decode(&read.observed(item)?).map(|list| (item.key.clone(), list)));
            let lists = self.transactions.workload.lists.iter().filter_map(list).collect::<Result<_, _>>();
            results.push(WholeResult { invoked: read.began, returned: read.ended, lists: lists.map_err(failure)? });
        }

        // The history does not tell a plain write from a transaction on one key.
        let has_plain_writes = self.plan.transactions.as_ref().is_some_and(|plan| plan.plain > 0);
        let may_be_plain =
            |write: &Transaction| has_plain_writes && write.steps.iter().all(|step| step.key() == write.steps[0].key());
        whole_reads::check(&results, history, may_be_plain).map_err(|found| failure(history.describe(&found)))?;

        let mut log = TransactionLog::new(READER);
        for WholeResult { invoked, returned, lists } in results {
            let steps = Vec::from_iter(lists.into_iter().map(|(key, seen)| Step::Read { key, seen }));
            for steps in steps.chunks(if has_plain_writes { 1 } else { usize::MAX }) {
                let ticket = log.begin(invoked);
                steps.iter().for_each(|step| log.step(&ticket, step.clone()));
                log.end(ticket, returned, TransactionOutcome::Committed);
            }
        }
        Ok(log)
    }

    /// Returns the results with all accounts as statements of the bank. An early read precedes the opening balances.
    pub(crate) fn statements_of_whole_reads(&self) -> BankLog {
        let mut bank = BankLog::new(READER);
        for read in &self.whole_reads.results {
            let accounts = self.transactions.workload.accounts.iter();
            let balances: Option<Vec<_>> = accounts.map(|item| Some(balance(&read.observed(item)?))).collect();
            if let Some(balances) = balances.filter(|balances| balances.iter().any(Option::is_some)) {
                bank.statement(read.began, read.ended, balances);
            }
        }
        bank
    }
}
