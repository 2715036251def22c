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
        WritePath { replica: &mut self.replica, writes: &mut self.writes, transactions: &mut self.transactions }
    }

    pub(super) fn read_path(&mut self) -> ReadPath<'_> {
        ReadPath {
            replica: &mut self.replica,
            reads: &mut self.reads,
            transactions: &mut self.transactions,
            hot_slots: &mut self.hot_slots,
            cuts: &mut self.cuts,
        }
    }

    pub(crate) fn intent_reads(&mut self) -> IntentReads<'_> {
        IntentReads { replica: &mut self.replica, reads: &mut self.reads, transactions: &mut self.transactions }
    }

    pub(super) fn transaction_driver(&mut self) -> TransactionDriver<'_> {
        TransactionDriver {
            replica: &mut self.replica,
            transactions: &mut self.transactions,
            writes: &mut self.writes,
            reads: &mut self.reads,
        }
    }

    pub(super) fn transaction_admission(&mut self) -> TransactionAdmission<'_> {
        TransactionAdmission {
            replica: &self.replica,
            transactions: &mut self.transactions,
            writes: &mut self.writes,
            hot_slots: &mut self.hot_slots,
        }
    }

    pub(crate) fn split_steps(&mut self) -> SplitSteps<'_> {
        SplitSteps { replica: &mut self.replica, writes: &mut self.writes, timers: &mut self.split_timers }
    }

    pub(crate) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber { replica: &mut self.replica, scrub: &mut self.scrub }
    }

    pub(crate) fn history_transfer(&mut self) -> HistoryTransfer<'_> {
        HistoryTransfer::new(&mut self.replica, &mut self.backfill)
    }

    pub(crate) fn change_history(&mut self) -> ChangeHistory<'_> {
        ChangeHistory::new(&mut self.replica, &mut self.watch_demand, &mut self.backfill, &self.cuts)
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
