//! Lists the tables of received snapshots in the manifest, by a fork that has no changes in memory.
//!
//! Each snapshot begins with a clear of its generation. That clear must reach the tables first, because a checkpoint or
//! a recovery would otherwise apply it to the snapshot.

use super::DiskBackend;
use crate::engine::{Engine, ForkJob, ForkResult};
use crate::keys::TreeId;
use crate::space::Space;
use crate::splits::ForkProgress;
use crate::tables::Trees;
use crate::transfer::{Arrival, IncomingTables, ReceiverThread};
use crate::writer::Job;
use fulcrum_types::GroupId;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// The large snapshots that a backend receives.
#[derive(Default)]
pub(super) struct Snapshots {
    /// `None` until the first one.
    thread: Option<ReceiverThread>,
    unlisted: Vec<UnlistedSnapshot>,
}

struct UnlistedSnapshot {
    arrival: Arc<Arrival>,
    listing: Weak<ForkResult>,
    is_clear_submitted: bool,
}

impl Snapshots {
    /// Returns `None` if the thread cannot start.
    pub(super) fn begin(&mut self, engine: &Arc<Engine>, state: TreeId) -> Option<IncomingTables> {
        if self.thread.is_none() {
            let started = ReceiverThread::start(engine.clone());
            self.thread = started
                .inspect_err(|error| tracing::warn!(%error, "cannot start the thread that stores snapshots"))
                .ok();
        }
        let tables = self.thread.as_mut()?.begin(state);
        let snapshot =
            UnlistedSnapshot { arrival: tables.arrival(), listing: tables.listing(), is_clear_submitted: false };
        self.unlisted.push(snapshot);
        Some(tables)
    }

    pub(super) fn note_batch(&mut self) {
        self.unlisted.iter_mut().for_each(|snapshot| snapshot.is_clear_submitted = true);
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.unlisted.iter().map(|snapshot| snapshot.arrival.queued_bytes.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn written_bytes(&self, group: GroupId) -> u64 {
        let of_group = self.unlisted.iter().filter(|snapshot| snapshot.arrival.state.group == group);
        of_group.map(|snapshot| snapshot.arrival.written_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Takes the results of edits. An edit publishes its tables before its result, so adopt the tables afterwards.
    pub(super) fn adopt_results(&mut self, engine: &Engine) {
        self.unlisted.retain(|snapshot| {
            if let Some(progress) = snapshot.listing.upgrade().and_then(|listing| listing.get().copied()) {
                snapshot.arrival.result.get_or_init(|| progress);
                // This iteration is ending, and the sender waits for the result.
                engine.pool.wake_event_loop();
            }
            snapshot.arrival.result.get().is_none()
        });
    }
}

impl DiskBackend {
    /// Sends the complete snapshots whose clear has reached the tables, and hurries a checkpoint for the others.
    pub(super) fn list_received_tables(&mut self) {
        let mut needs_checkpoint = false;
        for UnlistedSnapshot { arrival, listing, is_clear_submitted } in &self.snapshots.unlisted {
            let state = arrival.state;
            if !is_clear_submitted || arrival.tree.lock().is_none() {
                continue;
            }

            let follows_clear = self.layers().any(|layer| layer.has_cleared(Space::State, &state.kept_slots_key()));
            if !follows_clear {
                let trees = Trees::from_iter(arrival.tree.lock().take().map(|tree| (state, Arc::new(tree))));
                let fork = ForkJob { parent: state, child: state, layers: Vec::new(), trees, result: listing.clone() };
                self.threads.send(Job::Fork(fork));
            } else if self.engine.reserve.is_checkpoint_blocked() {
                arrival.result.get_or_init(|| ForkProgress::Failed);
            } else {
                needs_checkpoint = true;
            }
        }

        if needs_checkpoint {
            self.request_checkpoint();
        }
    }
}
