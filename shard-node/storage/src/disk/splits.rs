//! The part of a fork that runs on the event loop.
//!
//! The backend captures the parent's tables and changes at once. It sends them to `maintenance` through the journal
//! writer, behind the next batch. That batch holds the child's other records, so no crash leaves a state without them.
//!
//! The removal of an earlier child with the same id must reach the tables first. A checkpoint or a recovery would
//! otherwise apply it to the fork.

use super::DiskBackend;
use crate::engine::{ForkJob, ForkResult};
use crate::kept_slots::{KeptSlots, SlotFilters};
use crate::keys::{Generation, TreeId};
use crate::os::{os, scaled};
use crate::pace::FULL_SPEED;
use crate::splits::{Fork, ForkProgress, Splits};
use crate::tables::{Table, slot_filters};
use crate::writer::Job;
use fulcrum_types::{GroupId, Mono};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many bytes in memory a fork may have to write, in each period of its preparation. Checkpoints may never catch up
/// with a flood, so any size is accepted after the last period.
const FORK_BYTES_MAX: [u64; 3] = [1 << 20, 4 << 20, 16 << 20];
/// `idle_after` has this many such periods. A preparation also ends after one period without a call.
const PERIODS_UNTIL_IDLE: u32 = 10;

/// The forks of a backend.
#[derive(Default)]
pub(super) struct Forks {
    /// By parent.
    preparations: BTreeMap<GroupId, Preparation>,
    /// The forks that wait for the next batch.
    staged: Vec<ForkJob>,
    /// The forks whose batch is submitted, and that may wait for a checkpoint.
    unsent: Vec<ForkJob>,
    /// By child. Dropping a result cancels its fork.
    pending: BTreeMap<GroupId, Arc<ForkResult>>,
    /// By child.
    ended: BTreeMap<GroupId, ForkProgress>,
}

struct Preparation {
    began: Mono,
    last_call: Mono,
}

impl DiskBackend {
    /// Like [`Self::start_forks`], including the forks that have waited for the batch just submitted.
    pub(super) fn start_forks_after_batch(&mut self) {
        self.forks.unsent.append(&mut self.forks.staged);
        self.start_forks();
    }

    /// Sends the forks whose child has no removal in memory, and hurries a checkpoint for the others.
    pub(super) fn start_forks(&mut self) {
        for fork in std::mem::take(&mut self.forks.unsent) {
            let follows_removal = self.layers().any(|layer| layer.changes_state_of(fork.child.group));
            if !follows_removal {
                self.threads.send(Job::Fork(fork));
            } else if fork.is_cancelled() || self.engine.reserve.is_checkpoint_blocked() {
                fork.end(ForkProgress::Failed);
            } else {
                self.request_checkpoint();
                self.forks.unsent.push(fork);
            }
        }
    }

    /// Takes the results of forks. A fork publishes its tables before its result, so adopt the tables afterwards.
    pub(super) fn adopt_fork_results(&mut self) {
        self.forks.pending.retain(|child, result| {
            let Some(progress) = result.get() else { return true };
            self.forks.ended.insert(*child, *progress);
            // This iteration is ending, and clients wait for the result.
            self.engine.pool.wake_event_loop();
            false
        });
    }

    /// Makes the running checkpoint go at full speed, or else the next one begin at once.
    pub(super) fn request_checkpoint(&mut self) {
        self.schedule.is_requested |= self.checkpointing.is_empty();
        self.engine.hurry_checkpoint(FULL_SPEED);
    }

    fn bytes_in_memory(&self, group: GroupId) -> u64 {
        self.layers().map(|layer| layer.state_bytes(group)).sum()
    }
}

impl Splits for DiskBackend {
    fn slot_filters(&self) -> SlotFilters {
        slot_filters(&self.tables.trees, self.layers())
    }

    fn expect_orphaned_keys(&mut self) {
        self.schedule.has_cleared = true;
    }

    fn orphaned_bytes(&self, group: GroupId, generation: Generation, kept: &KeptSlots) -> u64 {
        let tree = self.tables.trees.get(&TreeId::of_generation(group, generation));
        // The checkpoint that writes the kept slots drops the orphaned keys in memory.
        let awaits_checkpoint = tree.is_none_or(|tree| tree.kept != Some(*kept));
        tree.map_or(0, |tree| tree.orphaned_bytes(kept)).max(u64::from(awaits_checkpoint))
    }

    fn bookkeeping_bytes(&self, group: GroupId) -> u64 {
        let tables = self.tables.trees.range(TreeId::of_state(group)).flat_map(|(_, tree)| tree.tables());
        tables.map(Table::bookkeeping_bytes).chain(self.layers().map(|layer| layer.bookkeeping_bytes(group))).sum()
    }

    fn prepare_fork(&mut self, parent: GroupId, newer_bytes: u64) -> bool {
        let now = os().now();
        let period = self.engine.idle_after / PERIODS_UNTIL_IDLE;
        self.forks.preparations.retain(|_, preparation| now.since(preparation.last_call) <= period);
        let preparation = self.forks.preparations.entry(parent).or_insert(Preparation { began: now, last_call: now });
        preparation.last_call = now;

        let periods = now.since(preparation.began).div_duration_f64(period) as usize;
        let bytes = newer_bytes + self.bytes_in_memory(parent);
        let is_ready = FORK_BYTES_MAX.get(periods).is_none_or(|limit| bytes <= scaled(*limit));
        if !is_ready {
            self.request_checkpoint();
        }
        is_ready
    }

    fn fork(&mut self, fork: Fork) {
        let own = self.layers().map(|layer| layer.state_of(fork.parent));
        let result = Arc::new(ForkResult::new());
        let job = ForkJob {
            parent: TreeId::of_generation(fork.parent, fork.generation),
            child: TreeId::of_generation(fork.child, Generation(0)),
            layers: fork.newer.into_iter().chain(own).map(Arc::new).collect(),
            trees: self.tables.snapshot(Some(fork.parent)).trees,
            result: Arc::downgrade(&result),
        };

        self.forks.preparations.remove(&fork.parent);
        self.forks.staged.push(job);
        self.forks.pending.insert(fork.child, result);
    }

    fn fork_progress(&self, child: GroupId) -> ForkProgress {
        if self.forks.pending.contains_key(&child) {
            return ForkProgress::Pending;
        }
        self.forks.ended.get(&child).copied().unwrap_or(ForkProgress::Failed)
    }

    fn cancel_fork(&mut self, child: GroupId) {
        self.forks.pending.remove(&child);
        self.forks.ended.remove(&child);
    }
}
