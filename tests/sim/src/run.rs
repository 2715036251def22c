//! Runs one seed: injects faults in a safety phase, ends all faults, then checks the recovery and the history.

use super::client::{Lane, Tally};
use super::distance::is_distant;
use super::expiry;
use super::inspect::Inspection;
use super::judge::{Evidence, judge, watches_reported_all};
use super::leaderless;
use super::plan::{Plan, PlanOptions, Profile};
use super::record::RunRecord;
use super::time::{MS, SEC, Time};
use super::transactions;
use super::world::{RunFailure, SimulationEvent, World};
use bytes::Bytes;
use fulcrum_checker::{History, ObservedValue, Outcome};
use fulcrum_types::{Fsync, GroupId, Level, Mode, NodeId};
use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result of one seed.
#[derive(Debug)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// The replication mode.
    pub mode: Mode,
    /// The kinds of faults.
    pub profile: Profile,
    /// The first violation.
    pub failure: Option<RunFailure>,
    /// Client operations by outcome.
    pub tally: Tally,
    /// Simulated time.
    pub simulated: Time,
    /// Acknowledged writes that were lost. Loss certificates list all of them.
    pub lost: u64,
    /// A hash of the run's events, and counts of the faults and rare situations that occurred.
    pub record: RunRecord,
}

/// Regression seeds, which always run first. Each line has a seed and the bug that the seed found. The prefix of a seed
/// selects its plan options, see [`PlanOptions::seed_prefix`].
pub const REGRESSIONS: &str = include_str!("../../seeds.txt");

/// Returns the seeds with this prefix from a list in the format of `REGRESSIONS`.
#[must_use]
pub fn seeds_of(list: &str, prefix: &str) -> Vec<u64> {
    let words = list.lines().filter_map(|line| line.split_whitespace().next());
    words.filter_map(|word| word.strip_prefix(prefix)?.parse().ok()).collect()
}

/// Runs one seed. Some seeds run in zones even if `choice` does not ask for them.
#[must_use]
pub fn run(seed: u64, choice: PlanOptions, trace: bool) -> SeedReport {
    let mut plan = Plan::of(seed, PlanOptions { distant: choice.distant || is_distant(seed), ..choice });
    // The other seeds reach more compare-and-swaps with unknown outcomes. They include all recorded seeds.
    plan.options.reads_before_swap = matches!(seed % 29, 13 | 19 | 21);
    if trace {
        println!("{plan:#?}");
    }
    run_plan(plan, trace)
}

/// Runs one plan. A panic of the code under test counts as a failure.
#[must_use]
pub fn run_plan(plan: Plan, trace: bool) -> SeedReport {
    let (seed, mode, profile) = (plan.seed, plan.mode, plan.profile);
    let mut world = World::new(plan, trace);
    let ended = catch_unwind(AssertUnwindSafe(|| play(&mut world)));
    let lost = match ended {
        Ok(lost) => lost,
        Err(panic) => {
            world.fail("panic", words(panic.as_ref()));
            0
        }
    };
    if let (true, Some(failure)) = (trace, &world.failure) {
        println!("{}: {}", failure.property, failure.reason);
    }
    let lanes = world.lanes.iter().map(|lane| lane.tally);
    let clients = world.transactions.clients.iter().map(|client| client.tally);
    SeedReport {
        seed,
        mode,
        profile,
        failure: world.failure,
        tally: Tally::sum(lanes.chain(clients).chain([world.leaderless.tally, world.applications.tally])),
        simulated: world.now,
        lost,
        record: world.record,
    }
}

/// Suppresses the default panic output, because the seed's report includes the panic.
pub fn quiet_panics() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string);
        LAST_PANIC.set(place.unwrap_or_default());
    }));
}

thread_local! {
    /// The location of this thread's last panic.
    static LAST_PANIC: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) };
}

fn words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic without a message");
    format!("{text} ({})", LAST_PANIC.take())
}

fn play(world: &mut World) -> u64 {
    world.begin();
    world.run_until(world.plan.safety);
    if world.plan.lasting_faults {
        world.check_liveness();
    }
    if world.plan.leaderless.is_some() {
        leaderless::judge::finish(world);
        return 0;
    }
    if world.plan.transactions.is_some() {
        transactions::judge::finish(world);
        return 0;
    }
    finish(world)
}

/// Ends all faults, waits for the recovery and runs the checkers. Returns the number of acknowledged writes that were
/// lost. Loss certificates list all of these writes.
pub fn finish(world: &mut World) -> u64 {
    world.heal();
    world.fail_over_without_store();
    let due = world.now + world.plan.healing;
    world.run_under_load(World::is_settled);
    world.load = false;
    world.wait("progress (replicas in sync)", due, World::is_settled);
    world.wait("progress (clients done)", due, |w| !w.lanes.iter().any(Lane::is_busy) && w.are_batches_done());
    world.write_all(due);
    // The network can delay a write beyond the timeout of its client. It must not change a key after the final reads.
    world.wait("progress (delayed writes)", due, |w| !w.queue.iter().any(is_client_write));
    // Wait until all replicas have applied all entries, or a final read could return an old value. Sessions do not
    // prevent that: a client starts a new session if a failover lost writes that it had seen, and even a lagging
    // replica may serve a new session.
    world.wait("progress (all applied)", due, World::is_quiet);
    let finals = world.read_all(due);
    if world.plan.moves.is_none() {
        // In runs with moves, the batch clients write values that expire.
        expiry::check_values_expire(world, due);
    }
    world.wait("progress (all applied)", due, World::is_quiet);
    world.wait("progress (watches)", due, World::are_watches_done);
    conclude(world, finals)
}

fn is_client_write(event: &SimulationEvent) -> bool {
    matches!(event, SimulationEvent::Request { request, .. } if request.operation.write_ops().next().is_some())
}

fn conclude(world: &mut World, finals: BTreeMap<Bytes, ObservedValue>) -> u64 {
    if world.plan.fsync != Fsync::Always {
        // The checkers examine the disks, so wait until everything is synced.
        world.run_until(world.now + 3 * SEC);
    }
    if world.failure.is_some() {
        return 0;
    }
    let disks = match world.inspect_all() {
        Ok(disks) => disks,
        Err(reason) => {
            world.fail("storage", reason);
            return 0;
        }
    };
    let joined = match world.judge_moves(&disks) {
        Ok(joined) => joined,
        Err(failure) => {
            world.fail(failure.property, failure.reason);
            return 0;
        }
    };
    let logs = world.lanes.iter_mut().flat_map(Lane::take_logs);
    let evidence = Evidence {
        plan: &world.plan,
        history: expiry::without_expiring_keys(&History::merge(logs)),
        finals,
        disks,
        primaries: world.primaries(),
        wiped: world.wiped_groups(),
        joined,
    };
    let watched = watches_reported_all(&world.watchers, &evidence);
    match judge(&evidence).and_then(|lost| watched.map(|()| lost)) {
        Ok(lost) => lost,
        Err(failure) => {
            world.fail(failure.property, failure.reason);
            0
        }
    }
}

impl World {
    /// Runs with client load until a condition holds, for at most half of the recovery time limit. The other half is
    /// reserved for running without load. Under load, a replica may never catch up if the allowed replication lag is
    /// very small.
    pub(super) fn run_under_load(&mut self, holds: impl Fn(&World) -> bool) {
        let half = self.now + self.plan.healing / 2;
        while self.now < half && self.failure.is_none() && !holds(self) {
            self.run_until(self.now + 20 * MS);
        }
    }

    /// Runs until a condition holds. Fails if it does not hold by `due`.
    pub fn wait(&mut self, what: &'static str, due: Time, holds: impl Fn(&World) -> bool) {
        while self.failure.is_none() && !holds(self) {
            if self.now >= due {
                let state = self.describe();
                return self
                    .fail(what, format!("not reached within {} s after healing:\n{state}", self.plan.healing / SEC));
            }
            self.run_until(self.now + 20 * MS);
        }
    }

    fn all_keys(&self) -> Vec<(GroupId, Bytes)> {
        let groups = self.plan.first_groups().iter();
        groups.flat_map(|g| g.keys.iter().map(|key| (g.group, key.clone()))).collect()
    }

    /// Returns the strongest level at which the keyspace can be read.
    pub(super) fn strongest_level(&self) -> Level {
        if self.plan.mode.may_lose_writes() { Level::Session } else { Level::Linearizable }
    }

    /// Reads the newest value of every key.
    fn read_all(&mut self, due: Time) -> BTreeMap<Bytes, ObservedValue> {
        let level = self.strongest_level();
        let mut finals = BTreeMap::new();
        for (group, key) in self.all_keys() {
            let outcome = self.insist("progress (a read of each key)", due, |lane, now, until, _| {
                lane.begin_read(now, until, group, key.clone(), level);
            });
            if let Some(Outcome::Read(seen)) = outcome {
                finals.insert(key, seen);
            }
        }
        finals
    }

    /// Writes every key once more.
    fn write_all(&mut self, due: Time) {
        for (group, key) in self.all_keys() {
            self.insist("progress (a write of each key)", due, |lane, now, until, process| {
                lane.begin_put(now, until, (group, key.clone()), None, process);
            });
        }
    }

    /// Runs an operation in the first client session and repeats it until it succeeds.
    pub(super) fn insist(
        &mut self,
        what: &'static str,
        due: Time,
        begin: impl Fn(&mut Lane, Time, Time, &mut super::client::Process),
    ) -> Option<Outcome> {
        while self.failure.is_none() {
            let until = self.now + self.plan.load.timeout;
            let lane = &mut self.lanes[0];
            begin(lane, self.now, until, &mut self.processes[lane.process]);
            self.attempt(0);
            self.wait(what, due, |w| !w.lanes[0].is_busy());
            match self.lanes[0].last_outcome() {
                Some(Outcome::Failed | Outcome::Unknown) | None => self.run_until(self.now + 10 * MS),
                done => return done,
            }
            if self.now >= due {
                let state = self.describe();
                self.fail(what, format!("no success before the deadline:\n{state}"));
            }
        }
        None
    }

    /// Reads the disk of each replica.
    pub(super) fn inspect_all(&self) -> Result<BTreeMap<(GroupId, NodeId), Inspection>, String> {
        let mut disks = BTreeMap::new();
        for plan in &self.plan.groups {
            for node in &plan.replicas {
                let inspection = Inspection::of(&self.hosts[node].disk, plan.group, self.plan.limits())
                    .map_err(|e| format!("{node}, {}: {e}", plan.group))?;
                disks.insert((plan.group, *node), inspection);
            }
        }
        Ok(disks)
    }
}
