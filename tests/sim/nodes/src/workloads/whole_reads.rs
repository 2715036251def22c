//! Simulated routers that read the lists and accounts of the transactions as whole batches and scans.
//!
//! **Real code:** the search for a moment, the rule for whole reads, the core of cuts, and the nodes. **Simulated:** the
//! routers' requests, and their table of known positions.

mod read;

use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::workloads::transactions::workload::{Item, balance, decode};
use crate::world::{RunFailure, SimulationEvent, World};
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::whole_reads::{self, WholeResult};
use fulcrum_checker::{Step, Transaction, TransactionHistory, TransactionKey, TransactionLog, TransactionOutcome};
use fulcrum_types::whole_read::applied_position;
use fulcrum_types::{
    Answer, Answered, AppliedPositions, ClientId, Observed, Receipt, RequestError, TransactionAnswer, VersionedValue,
    Vote,
};
use read::PendingRead;
use std::collections::BTreeMap;

const ROUTERS: usize = 2;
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

impl World {
    pub(crate) fn begin_whole_reads(&mut self) {
        (0..self.whole_reads.routers.len()).for_each(|number| self.schedule_whole_read(number));
    }

    fn schedule_whole_read(&mut self, number: usize) {
        self.queue.at(self.now + self.whole_reads.rng.skewed(MS, 200 * MS), SimulationEvent::WholeRead(number));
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
