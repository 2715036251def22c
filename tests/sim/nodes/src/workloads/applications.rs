//! Simulation of applications that use ranges, counters and locks, during failovers and splits.
//!
//! **Real code:** as in runs with [transactions](crate::workloads::transactions) and [splits].
//! **Simulated:** the clients (`jobs`, `requests`). They use no queue for locks and never give up a lease by their own
//! clock, so only the servers protect a lock.
//!
//! **Faults:** those of both kinds of runs, except jumps of wall clocks. In addition, some calls of coordinators start
//! late, so that transactions stay prepared for longer and groups validate at different times. Clients lose a fifth of
//! the responses to transfers, and repeat those commits.
//!
//! **Checks:** those of splits, which cover the changes that watches report, and [`serial_order`]. A transaction
//! without reads must never abort with `ReadInvalidated`.

mod jobs;
mod requests;

use crate::checks::serial_order::{self, Operation, Verdict};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::faults::Fault;
use crate::plan::features::Feature;
use crate::plan::{Plan, Selection};
use crate::run::situations::Situation;
use crate::run::summary::Tally;
use crate::workloads::splits;
use crate::workloads::transactions::TransactionEvent;
use crate::workloads::transactions::checks::UNDECIDED;
use crate::world::{RunFailure, World};
use jobs::{Job, KEYS, Lease, Role, Workload};
use requests::ActiveJob;

/// Returns the plan of a seed with applications. They replace the clients of a run with transactions and splits.
pub(crate) fn draw_plan(seed: u64, selection: Selection) -> Plan {
    let mut plan = splits::plan::draw(seed, selection, true);
    plan.applications = true;
    plan.safety_phase = 3 * SEC;

    // The check of a time to live must allow for the error of replicated time, so keep that error small.
    plan.faults.retain(|fault| *fault != Fault::WallJump);
    plan.rate_ppm /= 10;

    if let Some(transactions) = &mut plan.transactions {
        transactions.clients = 0;
        transactions.crash_ppm /= 5;
    }
    if let Some(splits) = plan.splits.as_mut().filter(|_| selection.features.contains(Feature::FixedSlots)) {
        splits.groups_max = 0;
    }
    plan
}

/// A client, which runs one job at a time.
struct Client {
    role: Role,
    /// The number of the current attempt or pause. Events and responses with another number are outdated.
    attempt: u64,
    active: Option<ActiveJob>,
    lease: Option<Lease>,
}

/// The clients and their history. Unused in other runs.
pub struct Applications {
    /// The outcomes of all jobs.
    pub tally: Tally,
    clients: Vec<Client>,
    workload: Workload,
    history: Vec<Operation>,
    rng: Rng,
    /// Percentage of the coordinators' calls that start late.
    late_call_percent: u32,
}

impl Applications {
    /// Creates the state for a plan. Its features select the roles of the clients.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        use Role::{LockHolder, Reader, Teller, Writer};
        let mut rng = Rng::new(plan.seed ^ 0xa991_1ca7);
        let roles: &[Role] = if !plan.applications {
            &[]
        } else if plan.has(Feature::Counters) {
            &[Writer, Teller, Teller, Teller, LockHolder, Reader]
        } else if plan.has(Feature::Leases) {
            &[LockHolder, LockHolder, LockHolder, LockHolder, LockHolder]
        } else {
            &[Writer, Writer, Writer, Reader, Reader, Reader]
        };

        let client = |role: &Role| Client { role: *role, attempt: 0, active: None, lease: None };
        Self {
            tally: Tally::default(),
            clients: roles.iter().map(client).collect(),
            workload: Workload::new(plan.seed, plan.has(Feature::WideRanges), rng.fork()),
            history: Vec::new(),
            late_call_percent: rng.one_of(&[5, 20, 40]),
            rng,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.active.is_none())
    }
}

impl World {
    pub(crate) fn begin_applications(&mut self) {
        for number in 0..self.applications.clients.len() {
            self.resume_application_after(number, 200 * MS);
        }
    }

    /// Returns how long a coordinator's next call waits before it starts, if it does.
    pub(crate) fn delay_of_call(&mut self, is_resolve: bool) -> Option<Time> {
        if !self.plan.applications || !self.injects_faults {
            return None;
        }

        let Applications { rng, late_call_percent, .. } = &mut self.applications;
        // Late resolves leave committed intents in snapshots, which the watches must skip.
        if is_resolve && self.plan.has(Feature::Snapshots) && self.plan.has(Feature::KeyspaceWatches) {
            return Some(rng.range(50 * MS, 250 * MS));
        }
        rng.percent(*late_call_percent).then(|| rng.skewed(5 * MS, 250 * MS))
    }

    fn resume_application_after(&mut self, number: usize, pause: Time) {
        let attempt = self.applications.clients[number].attempt;
        self.schedule_transaction_event(self.now + pause, TransactionEvent::Application(number, attempt));
    }

    /// Reads all keys at one moment, so that the history shows the effects of all writes.
    pub(crate) fn read_application_keys(&mut self, due: Time) {
        let successes_before = self.applications.tally.ok;
        while self.failure.is_none() && self.applications.tally.ok == successes_before {
            if self.now >= due {
                return self.fail("progress (a read of everything)", "no success before the deadline");
            }
            self.start_job(0, Job::snapshot_of(0..KEYS));
            self.wait("progress (a read of everything)", due, |world| world.applications.is_idle());
        }
    }

    /// Checks the history of the applications.
    pub(crate) fn check_applications(&mut self) -> Result<(), RunFailure> {
        let clock_error = self.splits.entries.clock_error();
        if self.plan.applications && clock_error > 500 * MS {
            self.record.count(Situation::ReplicatedTimeFarOff);
        }
        match serial_order::check(&self.applications.history, KEYS, clock_error) {
            Verdict::Serializable => Ok(()),
            Verdict::Violation(violation) => Err(RunFailure::new(violation.property, violation.explanation)),
            Verdict::Undecided => {
                Err(RunFailure::new(UNDECIDED, "the search for a serial order reached its limit".into()))
            }
        }
    }
}
