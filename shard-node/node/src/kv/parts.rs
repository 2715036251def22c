//! Lends the state of the service to the types that each do one job. None of them can reach the rest of the service.

use super::KeyValueService;
use super::intent_reads::IntentReads;
use super::late_forks::LateForkSource;
use super::lock_waits::LockWaits;
use super::reads::ReadPath;
use super::replica::LocalReplica;
use super::scrub::Scrubber;
use super::splits::SplitSteps;
use super::transaction_tasks::TransactionDriver;
use super::transactions::TransactionAdmission;
use super::watches::{Backfill, ChangeHistory, HistoryTransfer};
use super::writes::WritePath;

impl KeyValueService {
    pub(crate) fn replica(&self) -> &LocalReplica {
        &self.replica
    }

    pub(super) fn lock_waits(&mut self) -> LockWaits<'_> {
        self.transactions.lock_waits(&self.replica, &mut self.writes)
    }

    pub(super) fn write_path(&mut self) -> WritePath<'_> {
        WritePath::new(&mut self.replica, &mut self.writes, &mut self.transactions)
    }

    pub(super) fn read_path(&mut self) -> ReadPath<'_> {
        ReadPath::new(&mut self.replica, &mut self.reads, &mut self.transactions, &mut self.hot_slots)
    }

    pub(super) fn intent_reads(&mut self) -> IntentReads<'_> {
        IntentReads::new(&mut self.replica, &mut self.reads, &mut self.transactions)
    }

    pub(super) fn transaction_driver(&mut self) -> TransactionDriver<'_> {
        TransactionDriver::new(&mut self.replica, &mut self.transactions, &mut self.writes, &mut self.reads)
    }

    pub(super) fn transaction_admission(&mut self) -> TransactionAdmission<'_> {
        TransactionAdmission::new(&self.replica, &mut self.transactions, &mut self.writes, &mut self.hot_slots)
    }

    pub(crate) fn split_steps(&mut self) -> SplitSteps<'_> {
        SplitSteps::new(&mut self.replica, &mut self.writes, &mut self.split_timers)
    }

    pub(crate) fn late_fork_source(&self) -> LateForkSource<'_> {
        LateForkSource::new(&self.replica)
    }

    pub(crate) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber::new(&mut self.replica, &mut self.scrub)
    }

    pub(crate) fn history_transfer(&mut self) -> HistoryTransfer<'_> {
        HistoryTransfer::new(&mut self.replica, &mut self.backfill)
    }

    pub(crate) fn change_history(&mut self) -> ChangeHistory<'_> {
        ChangeHistory::new(&mut self.replica, &mut self.watched, &mut self.backfill, &self.cuts)
    }

    pub(crate) fn backfill(&mut self) -> &mut Backfill {
        &mut self.backfill
    }
}
