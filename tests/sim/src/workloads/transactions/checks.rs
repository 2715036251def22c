//! The final phase of a run with transactions: ends all faults, waits until all work has finished, and runs the
//! checkers.

use super::backups;
use super::clients::Client;
use super::jobs::Job;
use crate::sim::judge::broken;
use crate::sim::time::{MS, SEC, Time};
use crate::sim::world::{RunFailure, World};
use fulcrum_checker::bank::{self, Ledger};
use fulcrum_checker::{TransactionHistory, TransactionOutcome, convergence, serializability};
use fulcrum_node::UnfinishedTransactions;
use fulcrum_types::{Fsync, GroupId, NodeId, TransactionId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum time that a transaction may stay in doubt. The time counts from when both the home group and the participant
/// have a primary (see `docs/design/transactions.md`).
const IN_DOUBT_MAX: Time = 5 * SEC;
/// Interval between checks for transactions in doubt.
const LOOK: Time = 20 * MS;
/// How long clients continue after all faults have ended.
const CALM_LOAD: Time = 500 * MS;
/// The property name that a run reports if the checkers cannot decide a history. The run counts as failed, although no
/// violation is known.
pub const UNDECIDED: &str = "transactions (undecided)";

/// Ends all faults, waits for the recovery and runs the checkers.
pub fn finish(world: &mut World) {
    world.heal();
    world.fail_over_without_store();
    let due = world.now + world.plan.healing;
    world.wait("progress (replicas in sync)", due, World::is_settled);
    let mut doubts = BTreeMap::new();
    let calm = world.now + CALM_LOAD;
    while world.now < calm && world.failure.is_none() {
        check_in_doubt(world, &mut doubts);
        world.run_until(world.now + LOOK);
    }
    world.load = false;
    await_end(world, &mut doubts, due);
    last_reads(world, due);
    // Wait again, because a delayed request may have reached a node in the meantime and started new work.
    await_end(world, &mut doubts, due);
    if world.plan.fsync != Fsync::Always {
        // The checkers compare the disks, so wait until everything is synced.
        world.run_until(world.now + 3 * SEC);
    }
    if world.failure.is_none()
        && let Err(failure) = judge(world)
    {
        world.fail(failure.property, failure.reason);
    }
}

/// Waits until no process has work in flight and no replica has unfinished transactions.
fn await_end(world: &mut World, doubts: &mut BTreeMap<(GroupId, TransactionId), Time>, due: Time) {
    while world.failure.is_none() && !(is_finished(world) && world.is_quiet()) {
        if world.now >= due {
            let (left, state) = (unfinished_work(world), world.describe());
            let within = world.plan.healing / SEC;
            return world.fail(
                "progress (transactions)",
                format!("not reached within {within} s after healing: {left}\n{state}"),
            );
        }
        check_in_doubt(world, doubts);
        world.run_until(world.now + LOOK);
    }
}

/// Returns the unfinished transactions of each group, as its primary knows them.
pub(in crate::sim) fn of_primaries(world: &World) -> Vec<(GroupId, UnfinishedTransactions)> {
    let led = world.primaries().into_iter();
    led.filter_map(|(group, node)| Some((group, unfinished(world, group, node)?))).collect()
}

fn of_replicas(world: &World) -> Vec<(GroupId, UnfinishedTransactions)> {
    let replicas = world.plan.groups.iter();
    let replicas = replicas.flat_map(|plan| plan.replicas.iter().map(|node| (plan.group, *node)));
    replicas.filter_map(|(group, node)| Some((group, unfinished(world, group, node)?))).collect()
}

fn unfinished(world: &World, group: GroupId, node: NodeId) -> Option<UnfinishedTransactions> {
    world.hosts[&node].node.as_ref()?.unfinished(group).ok()?
}

/// Checks that no transaction is in doubt for too long. All groups have primaries when this check runs.
fn check_in_doubt(world: &mut World, since: &mut BTreeMap<(GroupId, TransactionId), Time>) {
    let now = world.now;
    let mut found = BTreeSet::new();
    for (group, unfinished) in of_primaries(world) {
        found.extend(unfinished.prepared.into_iter().map(|(id, _)| (group, id)));
    }
    since.retain(|known, _| found.contains(known));
    for known in found {
        let first = *since.entry(known).or_insert(now);
        // Allow 5 % more than `IN_DOUBT_MAX`, because clocks run at different rates and timers fire only on ticks.
        if now - first > IN_DOUBT_MAX + IN_DOUBT_MAX / 20 {
            let (group, id) = known;
            return world.fail(
                "transactions (in doubt)",
                format!("{id} has been in doubt in {group} for {} ms", (now - first) / MS),
            );
        }
    }
}

/// Returns whether no process has work in flight and no running replica has unfinished transactions.
#[must_use]
pub fn is_finished(world: &World) -> bool {
    let done = |unfinished: &UnfinishedTransactions| *unfinished == UnfinishedTransactions::default();
    !world.transactions.clients.iter().any(Client::is_busy)
        && !world.transactions.backups.is_busy()
        && world.applications.is_idle()
        && of_replicas(world).iter().all(|(_, unfinished)| done(unfinished))
        && (world.transactions.coordinators.iter())
            .all(|one| one.status().is_some_and(|s| s.preparing + s.deciding + s.resolving + s.reading == 0))
}

/// Describes the work that is still in flight.
#[must_use]
pub fn unfinished_work(world: &World) -> String {
    let left: Vec<_> = of_replicas(world)
        .into_iter()
        .filter(|(_, unfinished)| *unfinished != UnfinishedTransactions::default())
        .collect();
    let busy = world.transactions.clients.iter().filter(|client| client.is_busy()).count();
    let coordinators: Vec<_> = world.transactions.coordinators.iter().map(super::Coordinator::status).collect();
    format!("busy clients: {busy}, coordinators: {coordinators:?}, groups: {left:?}")
}

/// Reads the newest values of all lists and all accounts, each in one read-only transaction.
fn last_reads(world: &mut World, due: Time) {
    if world.plan.applications {
        return world.read_application_keys(due);
    }
    let lists = (0..world.transactions.workload.lists.len()).map(|list| (list, false)).collect();
    let lists = Job::Lists { touched: lists, tested: false, consistent: true };
    insist(world, &lists, due);
    if world.transactions.workload.opened {
        insist(world, &Job::Statement, due);
    }
}

fn insist(world: &mut World, job: &Job, due: Time) {
    while world.failure.is_none() {
        world.have(0, job.clone());
        world.wait("progress (a read of everything)", due, |w| !w.transactions.clients[0].is_busy());
        if matches!(world.transactions.clients[0].last, Some((_, TransactionOutcome::Committed))) {
            return;
        }
        if world.now >= due {
            return world.fail("progress (a read of everything)", "no success before the deadline");
        }
        world.run_until(world.now + LOOK);
    }
}

fn judge(world: &mut World) -> Result<(), RunFailure> {
    let (mut logs, mut bank): (Vec<_>, Vec<_>) = world.transactions.clients.iter().map(Client::logs).unzip();
    let reported = TransactionHistory::merge(logs.clone());
    backups::judge_cuts(world, reported.transactions()).map_err(|why| broken("backup", why))?;
    let (lists, statements) = backups::as_reads(world).map_err(|why| broken("backup", why))?;
    logs.push(lists);
    bank.push(statements);
    let history = TransactionHistory::merge(logs);
    let report = serializability::check(&history);
    if let Some(violation) = report.violations.first() {
        return Err(broken("serializability", history.describe(violation)));
    }
    if let Some(why) = report.undecided.first() {
        return Err(broken(UNDECIDED, why.clone()));
    }
    if let Some(reason) = history.list_with_two_versions() {
        return Err(broken("transactions (versions)", reason));
    }
    let ledger = Ledger::merge(world.transactions.workload.ledger(), bank);
    let report = bank::check(&ledger);
    if let Some(violation) = report.violations.first() {
        return Err(broken("bank", ledger.describe(violation)));
    }
    if let Some(why) = report.undecided.first() {
        return Err(broken(UNDECIDED, why.clone()));
    }
    world.judge_applications()?;
    let disks = world.inspect_all().map_err(|reason| broken("storage", reason))?;
    world.judge_moves(&disks)?;
    let states: Vec<_> = disks.iter().map(|((group, node), disk)| disk.state(*group, *node)).collect();
    match convergence::check_settled(&states).first() {
        None => Ok(()),
        Some(violation) => Err(broken("convergence", violation.describe(&fulcrum_checker::History::default()))),
    }
}
