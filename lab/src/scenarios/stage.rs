//! Runs the script of a scenario on a healthy cluster, records its steps and messages, and then heals the cluster.
//!
//! A script receives a [`Stage`], and produces two things with it:
//!
//! - The [`Report`]. `next_step` begins the next of the scenario's steps, and `note` adds a line to it.
//! - The space-time diagrams of the page, with one line per node or router. `draw` selects their groups, `mark` and
//!   `conclude` label a line, and `open_diagram_here` selects the time that the page shows first.

use super::report::{Curve, Outcome, Report, StepReport, Verdict};
use crate::lab::{Lab, LabError};
use crate::local_cluster::Zone;
use crate::message_recorder::{Message, Party};
use crate::mutex::lock;
use fulcrum_client::{Client, KeyspaceSpec};
use fulcrum_cluster::Keyspace;
use fulcrum_types::GroupId;
use futures::future::BoxFuture;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Maximum duration of a script.
const SCRIPT_WITHIN: Duration = Duration::from_secs(120);
/// Maximum wait for one condition.
const WAIT_WITHIN: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(25);
/// How long a script keeps a state, so that the page shows it in at least two updates.
const LINGER: Duration = Duration::from_secs(1);

/// Why a script ended without its effect.
#[derive(Debug)]
pub(super) struct Failure(Outcome);

impl Failure {
    /// The effect did not occur, or a step failed.
    pub(super) fn not_shown(text: impl Into<String>) -> Self {
        let verdict = Verdict::NotShown;
        let text = text.into();
        Self(Outcome { verdict, text })
    }

    /// The cluster broke a guarantee.
    pub(super) fn broken(text: impl Into<String>) -> Self {
        let verdict = Verdict::GuaranteeBroken;
        let text = text.into();
        Self(Outcome { verdict, text })
    }
}

impl From<LabError> for Failure {
    fn from(error: LabError) -> Self {
        Self::not_shown(error.to_string())
    }
}

impl From<fulcrum_client::Error> for Failure {
    fn from(error: fulcrum_client::Error) -> Self {
        Self::not_shown(format!("a request failed: {error}"))
    }
}

/// The time limit of a loop that polls for a condition.
pub(super) struct Wait {
    condition: String,
    until: Instant,
}

impl Wait {
    /// Starts the time limit. `condition` names what the loop waits for.
    pub(super) fn new(condition: impl Into<String>) -> Self {
        Self { condition: condition.into(), until: Instant::now() + WAIT_WITHIN }
    }

    /// Pauses before the next poll. Fails once the time limit has passed.
    pub(super) async fn pause(&self) -> Result<(), Failure> {
        if Instant::now() >= self.until {
            let seconds = WAIT_WITHIN.as_secs();
            let condition = &self.condition;
            return Err(Failure::not_shown(format!("timed out after {seconds} s without {condition}")));
        }
        sleep(POLL_EVERY).await;
        Ok(())
    }
}

/// A client with a line of its own in the diagram. The line is that of a router which has no other client.
pub(super) struct Caller {
    pub(super) client: Client,
    pub(super) party: Party,
}

/// Performs the steps of a scenario. Returns the effect with its measured values.
pub(super) type Script = for<'a> fn(&'a Stage<'a>) -> BoxFuture<'a, Result<String, Failure>>;

/// What a script works with: the lab, and the report of the run.
pub(super) struct Stage<'a> {
    pub(super) lab: &'a Lab,
    /// When the run began.
    pub(super) began: Instant,
    steps: &'static [&'static str],
    report: Mutex<Report>,
    /// The keyspaces that the script has created.
    created: Mutex<Vec<&'static str>>,
    observer: &'a (dyn Fn(&Report) + Send + Sync),
}

impl<'a> Stage<'a> {
    pub(super) fn new(
        lab: &'a Lab,
        id: &'static str,
        steps: &'static [&'static str],
        observer: &'a (dyn Fn(&Report) + Send + Sync),
    ) -> Self {
        let report = Mutex::new(Report { id, steps: Vec::new(), outcome: None, took_ms: 0 });
        Self { lab, began: Instant::now(), steps, report, created: Mutex::default(), observer }
    }

    /// Runs a script that needs this many nodes, between two recoveries of the cluster.
    pub(super) async fn play(self, script: Script, nodes: usize) -> Report {
        // Show the observer that the run has begun.
        self.update_report(|_| {});

        // A script may change the topology, and healing does not restore it.
        let topology = self.lab.topology();
        let played = self.run_script(script, nodes).await;
        self.lab.set_topology(topology);
        self.lab.recorder().finish();
        let recovered = self.clean_up().await;

        // A failure of the script takes precedence over a failed recovery.
        let outcome = match played.and_then(|text| recovered.map(|()| text)) {
            Ok(text) => Outcome { verdict: Verdict::Shown, text },
            Err(Failure(outcome)) => outcome,
        };
        self.update_report(|report| report.outcome = Some(outcome));
        self.report.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins the next step of the scenario.
    pub(super) fn next_step(&self) {
        self.update_report(|report| {
            let text = self.steps[report.steps.len()];
            // The page shows the time of a step beside the diagram, so both must have the same.
            let at_ms = self.lab.recorder().mark_step(text).map_or(report.took_ms, |stamp| stamp.at_us / 1000);
            report.steps.push(StepReport { text, at_ms, notes: Vec::new(), curves: Vec::new() });
        });
    }

    /// Adds a measured value or a response to the current step.
    pub(super) fn note(&self, text: String) {
        self.update_report(|report| {
            if let Some(step) = report.steps.last_mut() {
                step.notes.push(text);
            }
        });
    }

    /// Ends the current step with a plot. No note may follow in this step, because the terminal only appends text.
    pub(super) fn plot(&self, curves: Vec<Curve>) {
        self.update_report(|report| {
            if let Some(step) = report.steps.last_mut() {
                step.curves = curves;
            }
        });
    }

    /// Adds a diagram of these groups. The page opens the first diagram, and hides the keyspaces that have none
    /// until the run ends.
    pub(super) fn draw(&self, groups: &[GroupId]) {
        self.lab.recorder().add_diagram(groups);
    }

    /// Makes the ring show the slots that have changed their group between two states of a keyspace.
    pub(super) fn draw_ring(&self, before: &Keyspace, after: &Keyspace) {
        *lock(self.lab.shown_split()) = Some([before.clone(), after.clone()]);
    }

    /// Makes the page open the diagram at the present moment.
    pub(super) fn open_diagram_here(&self) {
        self.lab.recorder().open_view_here();
    }

    /// Makes the page open the diagram at the first message that `is_wanted` selects. See [`Self::arrival`].
    pub(super) async fn open_diagram_at(
        &self,
        description: &str,
        is_wanted: impl Fn(&Message) -> bool,
    ) -> Result<(), Failure> {
        let message = self.arrival(description, is_wanted).await?;
        self.lab.recorder().open_view_at(&message);
        Ok(())
    }

    /// Puts a few words on a line of the first diagram.
    pub(super) fn mark(&self, party: impl Into<Party>, text: impl Into<String>) {
        self.lab.recorder().annotate(party.into(), text.into());
    }

    /// Marks the effect that the scenario is about. The diagram opens with this mark and the steps that lead to it.
    pub(super) fn conclude(&self, party: impl Into<Party>, text: impl Into<String>) {
        self.lab.recorder().annotate_result(party.into(), text.into());
    }

    /// Connects one client in zone b and one in zone c. The diagram shows their requests, and hides replication.
    pub(super) async fn callers(&self, [in_b, in_c]: [&str; 2]) -> Result<[Caller; 2], Failure> {
        self.lab.recorder().hide_replication();
        Ok([self.caller(Zone::B, in_b).await?, self.caller(Zone::C, in_c).await?])
    }

    async fn caller(&self, zone: Zone, name: &str) -> Result<Caller, Failure> {
        let party = Party::router(self.lab.cluster().await?.router_address_in(zone));
        self.lab.recorder().label_router(party, name);
        Ok(Caller { client: self.lab.client_in(zone).await?, party })
    }

    /// Waits until a message that `is_wanted` selects has arrived in a diagram. `description` names the message.
    pub(super) async fn arrival(
        &self,
        description: &str,
        is_wanted: impl Fn(&Message) -> bool,
    ) -> Result<Message, Failure> {
        self.arrival_since(self.began, description, is_wanted).await
    }

    /// Like [`Self::arrival`], but ignores the messages that were sent before `since`.
    pub(super) async fn arrival_since(
        &self,
        since: Instant,
        description: &str,
        is_wanted: impl Fn(&Message) -> bool,
    ) -> Result<Message, Failure> {
        let wait = Wait::new(description);
        loop {
            let mut messages = self.lab.recorder().messages(since).into_iter();
            if let Some(message) = messages.find(|message| message.arrived.is_some() && is_wanted(message)) {
                return Ok(message);
            }
            wait.pause().await?;
        }
    }

    /// Keeps the current faults long enough for the page to show their effect.
    pub(super) async fn linger(&self) {
        sleep(LINGER).await;
    }

    /// Creates a keyspace that exists until the end of the run.
    pub(super) async fn create(&self, name: &'static str, spec: KeyspaceSpec) -> Result<(), Failure> {
        if self.lab.map().await?.keyspace_by_name(name).is_some() {
            return Err(Failure::not_shown(format!("the scenario needs the name '{name}'; drop that keyspace first")));
        }
        self.lab.client().admin().create_keyspace(name, spec).await?;
        lock(&self.created).push(name);
        Ok(())
    }

    /// Ends all faults, and waits until all replicas are in sync.
    pub(super) async fn recover(&self) -> Result<(), Failure> {
        self.lab.kill_coordinator().await;
        self.lab.heal().await?;
        self.lab.settle().await?;
        Ok(())
    }

    /// Drops the keyspaces of the script before it waits for the others, so that their recovery takes no time.
    async fn clean_up(&self) -> Result<(), Failure> {
        self.lab.heal().await?;
        let created = std::mem::take(&mut *lock(&self.created));
        for name in created {
            self.lab.client().admin().force_drop_keyspace(name).await?;
        }
        self.recover().await
    }

    async fn run_script(&self, script: Script, needed: usize) -> Result<String, Failure> {
        let nodes = self.lab.nodes().len();
        if nodes < needed {
            return Err(Failure::not_shown(format!(
                "the scenario needs {needed} nodes, and the lab has {nodes}; start the lab with --nodes {needed}"
            )));
        }

        self.recover().await?;
        self.lab.set_up().await?;
        self.lab.recorder().begin(self.began);
        let played = timeout(SCRIPT_WITHIN, script(self)).await;
        let seconds = SCRIPT_WITHIN.as_secs();
        played.map_err(|_| Failure::not_shown(format!("the steps did not end within {seconds} s")))?
    }

    /// Changes the report, and passes it to the observer.
    fn update_report(&self, change: impl FnOnce(&mut Report)) {
        let mut report = lock(&self.report);
        report.took_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        change(&mut report);
        (self.observer)(&report);
    }
}
