//! Lends the state of the service to the types that each do one job. None of them can reach the rest of the service.

use super::KeyValueService;
use crate::kv::background::Scrubber;
use crate::kv::cuts::Cuts;
use crate::kv::reads::ReadPath;
use crate::kv::replica::LocalReplica;
use crate::kv::splits::SplitSteps;
use crate::kv::transactions::{IntentReads, LockWaits, TransactionAdmission, TransactionDriver};
use crate::kv::watches::{Backfill, ChangeHistory, HistoryTransfer};
use crate::kv::writes::WritePath;

impl KeyValueService {
    pub(crate) fn replica(&self) -> &LocalReplica {
        &self.replica
    }

    pub(crate) fn lock_waits(&mut self) -> LockWaits<'_> {
        self.transactions.lock_waits(&self.replica, &mut self.writes)
    }

    pub(super) fn write_path(&mut self) -> WritePath<'_> {
        WritePath::new(&mut self.replica, &mut self.writes, &mut self.transactions)
    }

    pub(super) fn read_path(&mut self) -> ReadPath<'_> {
        ReadPath::new(&mut self.replica, &mut self.reads, &mut self.transactions, &mut self.hot_slots)
    }

    pub(crate) fn intent_reads(&mut self) -> IntentReads<'_> {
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

    pub(crate) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber::new(&mut self.replica, &mut self.scrub)
    }

    pub(crate) fn history_transfer(&mut self) -> HistoryTransfer<'_> {
        HistoryTransfer::new(&mut self.replica, &mut self.backfill)
    }

    pub(crate) fn change_history(&mut self) -> ChangeHistory<'_> {
        ChangeHistory::new(&mut self.replica, &mut self.watched, &mut self.backfill, &self.cuts)
    }

    pub(crate) fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    pub(crate) fn cuts_mut(&mut self) -> &mut Cuts {
        &mut self.cuts
    }

    pub(crate) fn backfill(&mut self) -> &mut Backfill {
        &mut self.backfill
    }
}
