//! The end of a run with single keys. All faults end. Within a time limit, every replica must be in sync, and every key
//! must be readable and writable. Then the checkers run.

use super::disks::{Inspection, diverged};
use super::expiry;
use super::history::{self, Evidence};
use crate::environment::time::{MS, SEC, Time};
use crate::workloads::single_keys::{Process, Session};
use crate::world::{RunFailure, SimulationEvent, World};
use bytes::Bytes;
use fulcrum_checker::{History, ObservedValue, Outcome};
use fulcrum_types::{Epoch, Fsync, GroupId, Level, LogPosition, NodeId};
use std::collections::BTreeMap;

/// Interval at which a wait tests its condition.
const POLL_EVERY: Time = 20 * MS;

/// Ends all faults, waits for the recovery and runs the checkers. Returns the number of acknowledged writes that were
/// lost. Loss certificates list all of these writes.
pub fn finish(world: &mut World) -> u64 {
    world.heal();
    world.fail_over_without_store();

    let due = world.now + world.plan.recovery_limit;
    world.run_under_load(World::is_settled);
    world.has_load = false;
    world.wait("progress (replicas in sync)", due, World::is_settled);
    world.wait("progress (clients done)", due, World::are_clients_done);
    world.write_all_keys(due);

    // The network can delay a write beyond the timeout of its client. It must not change a key after the final reads.
    world.wait("progress (delayed writes)", due, |world| !world.queue.iter().any(is_client_write));
    // A lagging replica could return an old value to a client that has started a new session after a failover.
    world.wait("progress (all applied)", due, World::is_quiet);
    let final_values = world.read_all_keys(due);

    // In runs with splits, the batch clients write values that expire.
    if world.plan.splits.is_none() {
        expiry::check_values_expire(world, due);
    }
    world.finish_splits(due);
    world.wait("progress (all applied)", due, World::is_quiet);
    world.wait("progress (watches)", due, World::are_watches_done);
    world.await_syncs();
    if world.failure.is_some() {
        return 0;
    }

    run_checkers(world, final_values).unwrap_or_else(|failure| {
        world.fail(failure.property, failure.reason);
        0
    })
}

fn is_client_write(event: &SimulationEvent) -> bool {
    matches!(event, SimulationEvent::Request { request, .. } if request.operation.write_ops().next().is_some())
}

fn run_checkers(world: &mut World, final_values: BTreeMap<Bytes, ObservedValue>) -> Result<u64, RunFailure> {
    let disks = world.inspect_all()?;
    let joined = world.check_splits(&disks)?;
    let logs = world.sessions.iter_mut().flat_map(Session::take_logs);
    let evidence = Evidence {
        plan: &world.plan,
        history: expiry::without_expiring_keys(&History::merge(logs)),
        final_values,
        disks,
        diverged: world.read_certificates()?,
        primaries: world.primaries(),
        wiped: world.wiped_groups(),
        joined,
    };

    let lost = history::check(&evidence)?;
    history::check_watches(&world.watchers, &evidence)?;
    world.cuts.check_writes(&evidence.history, &history::surviving_logs(&evidence))?;
    Ok(lost)
}

impl World {
    /// Runs with client load until a condition holds, for at most half of the recovery time limit. Under load, a
    /// replica may never catch up if the allowed lag is very small.
    pub(crate) fn run_under_load(&mut self, holds: impl Fn(&World) -> bool) {
        let until = self.now + self.plan.recovery_limit / 2;
        while self.now < until && self.failure.is_none() && !holds(self) {
            self.run_until(self.now + POLL_EVERY);
        }
    }

    /// Runs until a condition holds. Fails with `property` if it does not hold by `due`.
    pub fn wait(&mut self, property: &'static str, due: Time, holds: impl Fn(&World) -> bool) {
        while self.failure.is_none() && !holds(self) {
            if self.now >= due {
                let limit = self.plan.recovery_limit / SEC;
                return self.fail(property, format!("not reached within {limit} s of healing:\n{}", self.describe()));
            }
            self.run_until(self.now + POLL_EVERY);
        }
    }

    /// Waits until the disks have all writes, because the checkers examine them.
    pub(crate) fn await_syncs(&mut self) {
        if self.plan.fsync == Fsync::Always {
            return;
        }

        // A sweep can add an entry at the end of a wait, so the next wait must cover it.
        for _ in 0..3 {
            self.run_until(self.now + 2 * SEC);
            let ends = self.log_ends();
            self.run_until(self.now + SEC);
            if self.log_ends() == ends {
                return;
            }
        }
    }

    fn log_ends(&self) -> Vec<Option<LogPosition>> {
        self.all_replicas().into_iter().map(|(group, node)| Some(self.status(group, node)?.last)).collect()
    }

    fn are_clients_done(&self) -> bool {
        !self.sessions.iter().any(Session::is_busy) && self.are_batches_done() && self.cuts.is_idle()
    }

    fn all_keys(&self) -> Vec<(GroupId, Bytes)> {
        let groups = self.plan.first_groups().iter();
        groups.flat_map(|plan| plan.keys.iter().map(|key| (plan.group, key.clone()))).collect()
    }

    /// Returns the strongest level at which the keyspace can be read.
    pub(crate) fn strongest_level(&self) -> Level {
        if self.plan.mode.may_lose_writes() { Level::Session } else { Level::Linearizable }
    }

    fn read_all_keys(&mut self, due: Time) -> BTreeMap<Bytes, ObservedValue> {
        let level = self.strongest_level();
        let mut values = BTreeMap::new();
        for (group, key) in self.all_keys() {
            let outcome = self.retry_until_done("progress (a read of each key)", due, |session, now, until, _| {
                session.begin_read(now, until, group, key.clone(), level);
            });
            if let Some(Outcome::Read(value)) = outcome {
                values.insert(key, value);
            }
        }
        values
    }

    fn write_all_keys(&mut self, due: Time) {
        for (group, key) in self.all_keys() {
            self.retry_until_done("progress (a write of each key)", due, |session, now, until, process| {
                session.begin_put(now, until, (group, key.clone()), None, process);
            });
        }
    }

    /// Repeats an operation of the first session until it succeeds. `begin` receives the present time and the deadline.
    pub(crate) fn retry_until_done(
        &mut self,
        property: &'static str,
        due: Time,
        begin: impl Fn(&mut Session, Time, Time, &mut Process),
    ) -> Option<Outcome> {
        while self.failure.is_none() {
            let session = &mut self.sessions[0];
            let process = &mut self.processes[session.process];
            begin(session, self.now, self.now + self.plan.load.timeout, process);
            self.send_attempt_of(0);
            self.wait(property, due, |world| !world.sessions[0].is_busy());

            match self.sessions[0].last_outcome() {
                Some(Outcome::Failed | Outcome::Unknown) | None => self.run_until(self.now + 10 * MS),
                success => return success,
            }
            if self.now >= due {
                self.fail(property, format!("no success before the deadline:\n{}", self.describe()));
            }
        }
        None
    }

    /// Reads the loss certificates of all nodes, like a router. A certificate stays on a node that its group has left.
    fn read_certificates(&self) -> Result<Vec<(GroupId, Epoch, LogPosition)>, RunFailure> {
        let mut listed = Vec::new();
        for (node, host) in &self.hosts {
            for group in self.plan.groups.iter().map(|plan| plan.group) {
                let entries = diverged(&host.disk, group)
                    .map_err(|error| RunFailure::new("storage", format!("{node}, {group}: {error}")))?;
                listed.extend(entries.into_iter().map(|(epoch, position)| (group, epoch, position)));
            }
        }
        Ok(listed)
    }

    /// Reads the disk of each replica.
    pub(crate) fn inspect_all(&self) -> Result<BTreeMap<(GroupId, NodeId), Inspection>, RunFailure> {
        let mut disks = BTreeMap::new();
        for (group, node) in self.all_replicas() {
            let inspection = Inspection::of(&self.hosts[&node].disk, group, self.plan.limits(group))
                .map_err(|error| RunFailure::new("storage", format!("{node}, {group}: {error}")))?;
            disks.insert((group, node), inspection);
        }
        Ok(disks)
    }
}
