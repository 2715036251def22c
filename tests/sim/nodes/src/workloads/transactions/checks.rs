//! The end of a run with transactions: ends all faults, waits until all work has finished, and runs the checkers.

use super::clients::Client;
use super::coordinators::Coordinator;
use super::jobs::Job;
use crate::checks::convergence;
use crate::environment::time::{MS, SEC, Time};
use crate::world::{RunFailure, World};
use fulcrum_checker::bank::{self, BankLog, Ledger};
use fulcrum_checker::{History, TransactionHistory, TransactionOutcome, serializability};
use fulcrum_node::UnfinishedTransactions;
use fulcrum_types::{GroupId, TransactionId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum time that a transaction may stay in doubt. The time counts from when both the home group and the participant
/// have a primary (see `internals/transactions.md`).
const IN_DOUBT_MAX: Time = 5 * SEC;
/// Interval between checks for transactions in doubt.
const CHECK_EVERY: Time = 20 * MS;
/// How long clients continue after all faults have ended.
const LOAD_AFTER_FAULTS: Time = 500 * MS;
/// The property that a run reports if the checkers cannot decide a history.
pub(crate) const UNDECIDED: &str = "transactions (undecided)";

/// Since when each transaction is in doubt in each group.
type InDoubtSince = BTreeMap<(GroupId, TransactionId), Time>;

/// Ends all faults, waits for the recovery and runs the checkers.
pub(crate) fn finish(world: &mut World) {
    world.heal();
    world.fail_over_without_store();
    let mut due = world.now + world.plan.recovery_limit;
    world.wait("progress (replicas in sync)", due, World::is_settled);

    let mut in_doubt = InDoubtSince::new();
    let load_until = world.now + LOAD_AFTER_FAULTS;
    while world.now < load_until && world.failure.is_none() {
        check_in_doubt(world, &mut in_doubt);
        world.run_until(world.now + CHECK_EVERY);
    }
    world.has_load = false;
    await_end(world, &mut in_doubt, due);

    // The greedy reader is not part of the recovery, so its time does not count.
    let began = world.now;
    world.check_limited_locks();
    due += world.now - began;

    // Wait again after the reads, because a delayed request may have started new work.
    read_final_values(world, due);
    world.finish_splits(due);
    await_end(world, &mut in_doubt, due);
    world.await_syncs();
    if world.failure.is_none()
        && let Err(failure) = run_checkers(world)
    {
        world.fail(failure.property, failure.reason);
    }
}

/// Waits until no process has work in flight and no replica has unfinished transactions.
fn await_end(world: &mut World, in_doubt: &mut InDoubtSince, due: Time) {
    while world.failure.is_none() && !(is_finished(world) && world.is_quiet()) {
        if world.now >= due {
            let limit = world.plan.recovery_limit / SEC;
            let state = format!("{}\n{}", unfinished_work(world), world.describe());
            return world.fail("progress (transactions)", format!("not reached within {limit} s of healing: {state}"));
        }
        check_in_doubt(world, in_doubt);
        world.run_until(world.now + CHECK_EVERY);
    }
}

/// Returns the groups whose primaries have unfinished transactions.
pub(crate) fn unfinished_at_primaries(world: &World) -> Vec<(GroupId, UnfinishedTransactions)> {
    let primaries = world.primaries().into_iter();
    primaries.filter_map(|(group, node)| Some((group, world.unfinished_at(group, node)?))).collect()
}

fn unfinished_at_replicas(world: &World) -> Vec<(GroupId, UnfinishedTransactions)> {
    let replicas = world.all_replicas().into_iter();
    replicas.filter_map(|(group, node)| Some((group, world.unfinished_at(group, node)?))).collect()
}

/// Checks that no transaction is in doubt for too long. All groups have primaries when this check runs.
fn check_in_doubt(world: &mut World, in_doubt: &mut InDoubtSince) {
    let mut prepared = BTreeSet::new();
    for (group, unfinished) in unfinished_at_primaries(world) {
        prepared.extend(unfinished.prepared.into_iter().map(|(id, _)| (group, id)));
    }
    in_doubt.retain(|known, _| prepared.contains(known));

    for (group, id) in prepared {
        let age = world.now - *in_doubt.entry((group, id)).or_insert(world.now);
        // Allow 5 % more, because clocks run at different rates and timers fire only on ticks.
        if age > IN_DOUBT_MAX + IN_DOUBT_MAX / 20 {
            let reason = format!("{id} has been in doubt in {group} for {} ms", age / MS);
            return world.fail("transactions (in doubt)", reason);
        }
    }
}

/// Returns whether no process has work in flight and no running replica has unfinished transactions.
fn is_finished(world: &World) -> bool {
    !world.transactions.clients.iter().any(Client::is_busy)
        && world.cuts.is_idle()
        && world.applications.is_idle()
        && world.transactions.coordinators.iter().all(Coordinator::is_idle)
        && unfinished_at_replicas(world).is_empty()
}

/// Describes the work that is still in flight.
fn unfinished_work(world: &World) -> String {
    let clients = world.transactions.clients.iter().filter(|client| client.is_busy()).count();
    let coordinators: Vec<_> = world.transactions.coordinators.iter().map(Coordinator::status).collect();
    format!("busy clients: {clients}, coordinators: {coordinators:?}, groups: {:?}", unfinished_at_replicas(world))
}

/// Reads the newest values of all lists and all accounts, each in one read-only transaction.
fn read_final_values(world: &mut World, due: Time) {
    if world.plan.applications {
        return world.read_application_keys(due);
    }

    let touched = (0..world.transactions.workload.lists.len()).map(|list| (list, false)).collect();
    retry_until_committed(world, &Job::Lists { touched, uses_conditions: false, consistent: true }, due);
    if world.transactions.workload.has_accounts {
        retry_until_committed(world, &Job::Statement, due);
    }
}

fn retry_until_committed(world: &mut World, job: &Job, due: Time) {
    const PROPERTY: &str = "progress (a read of everything)";
    while world.failure.is_none() {
        world.begin_job(0, job.clone());
        world.wait(PROPERTY, due, |world| !world.transactions.clients[0].is_busy());
        if matches!(world.transactions.clients[0].last, Some((_, TransactionOutcome::Committed))) {
            return;
        }
        if world.now >= due {
            return world.fail(PROPERTY, "no success before the deadline");
        }
        world.run_until(world.now + CHECK_EVERY);
    }
}

fn run_checkers(world: &mut World) -> Result<(), RunFailure> {
    // Each cut and each whole read counts as one more read.
    let (mut lists, mut banks): (Vec<_>, Vec<_>) = world.transactions.clients.iter().map(Client::logs).unzip();
    let of_clients = TransactionHistory::merge(lists.clone());
    lists.push(world.check_lists_of_cuts(&of_clients)?);
    lists.push(world.check_lists_of_whole_reads(&of_clients)?);
    banks.extend([world.statements_of_cuts(), world.statements_of_whole_reads()]);

    check_lists(&TransactionHistory::merge(lists))?;
    check_bank(world, banks)?;
    world.check_applications()?;

    let disks = world.inspect_all()?;
    world.check_splits(&disks)?;
    let states: Vec<_> = disks.iter().map(|((group, node), disk)| disk.state(*group, *node)).collect();
    match convergence::check_settled(&states).first() {
        Some(violation) => Err(RunFailure::new("convergence", violation.describe(&History::default()))),
        None => Ok(()),
    }
}

fn check_lists(history: &TransactionHistory) -> Result<(), RunFailure> {
    let report = serializability::check(history);
    if let Some(violation) = report.violations.first() {
        return Err(RunFailure::new("serializability", history.describe(violation)));
    }
    if let Some(why) = report.undecided.first() {
        return Err(RunFailure::new(UNDECIDED, why.clone()));
    }
    history.list_with_two_versions().map_or(Ok(()), |why| Err(RunFailure::new("transactions (versions)", why)))
}

fn check_bank(world: &World, logs: Vec<BankLog>) -> Result<(), RunFailure> {
    let ledger = Ledger::merge(world.transactions.workload.ledger(), logs);
    let report = bank::check(&ledger);
    if let Some(violation) = report.violations.first() {
        return Err(RunFailure::new("bank", ledger.describe(violation)));
    }
    report.undecided.first().map_or(Ok(()), |why| Err(RunFailure::new(UNDECIDED, why.clone())))
}
