//! `fulcrum demo`: compares the modes, and then checks every guarantee under crashes.
//!
//! The demo runs a [`Lab`] in three regions. It first measures and sums up the [`tradeoff`] matrix. These steps follow:
//!
//! 1. Import a real data set into three keyspaces: `sync`, `async` and `raft` (`setup`).
//! 2. Let clients read and write there (`load`), and move money between two more keyspaces (`bank`). Meanwhile, a node
//!    with primaries and then the coordinator crash.
//! 3. Report the reads that a mirror has served during these crashes (`mirror`).
//! 4. Check everything that the clients observed ([`crate::checked_load::judge`]), and return the results (`results`).
//!
//! The crashes come at fixed times, not at chosen steps of a protocol. The simulation covers the other cases.

mod bank;
mod load;
mod mirror;
mod results;
mod setup;
mod story;

pub use results::DemoResults;
pub use story::Story;

use crate::checked_load::health::{LossCertificates, until_healthy};
use crate::checked_load::judge::{self, final_reads};
use crate::checked_load::{ClientRecords, LoadContext};
use crate::lab::Lab;
use crate::tradeoff::{self, Matrix};
use anyhow::{Context, Result};
use bank::Banks;
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_client::{Client, Config};
use fulcrum_terminal::ProgressDisplay;
use fulcrum_types::Mode;
use mirror::MirrorReads;
use std::sync::Arc;
use std::time::Duration;

/// The modes of the load. Each has one keyspace.
const MODES: [Mode; 3] = [Mode::Sync, Mode::Async, Mode::Raft];
/// Deadline for requests outside the load: imports, status requests and final reads.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for the cluster to recover from a crash.
const RECOVER_WITHIN: Duration = Duration::from_secs(30);

/// Returns the name of the keyspace with this mode.
#[must_use]
pub fn keyspace_of(mode: Mode) -> String {
    format!("demo-{}", mode.name())
}

/// Options of the demo.
#[derive(Clone, Copy, Debug)]
pub struct DemoOptions {
    /// Duration of the load.
    pub duration: Duration,
    /// Number of clients for each keyspace and zone.
    pub clients: u64,
    /// Seed of the load.
    pub seed: u64,
}

/// What every step of the demo needs.
struct Demo<'a> {
    lab: &'a Lab,
    /// The client for everything except the load.
    client: Client,
    context: Arc<LoadContext>,
    options: DemoOptions,
    story: Story,
}

async fn connect(config: Config, deadline: Duration) -> Result<Client> {
    Client::connect(config.deadline(deadline)).await.context("cannot connect")
}

/// Runs the demo in a lab from [`tradeoff::start_lab`]. A broken guarantee is part of the results.
///
/// # Errors
/// A request outside the load failed, or the cluster does not recover from a crash.
pub async fn run(lab: &Lab, options: DemoOptions, story: Story) -> Result<DemoResults> {
    // Compare the modes.
    let progress = ProgressDisplay::of_parts("comparing the modes", tradeoff::STEPS);
    let matrix = tradeoff::measure(lab, tradeoff::DEFAULT_DURATION, |steps| progress.read_so_far(steps)).await;
    progress.finish();
    let matrix = matrix?;
    story.say(&matrix.summary());
    story.say(&if story.verbose { matrix.render(story.paint) } else { matrix.render_short(story.paint) });

    // Import the data set and open the bank. Then run the load with its crashes.
    let client = connect(Config::new(lab.router_address().to_string()), TIMEOUT).await?;
    let demo = Demo { lab, client, context: Arc::new(LoadContext::new(options.seed)), options, story };
    let data = setup::data_set()?;
    let mut records = ClientRecords::default();
    let (keyspaces, banks) = tokio::try_join!(demo.prepare(&data, &mut records), demo.open_banks())?;
    let (load, mirror) = tokio::try_join!(demo.load(&keyspaces, &data, &banks), demo.read_mirror())?;
    records.join(load);
    story.step(3, "Mirror", &mirror.to_string());

    demo.check(records, &banks, matrix, mirror).await
}

impl Demo<'_> {
    /// Waits until the cluster has recovered, and checks everything that the clients have observed.
    async fn check(
        &self,
        mut records: ClientRecords,
        banks: &Banks,
        matrix: Matrix,
        mirror: MirrorReads,
    ) -> Result<DemoResults> {
        self.story.step(4, "Check", "compare every response with the guarantees");
        let names = MODES.map(keyspace_of);
        let health = until_healthy(&self.client, &names, LossCertificates::Complete, RECOVER_WITHIN).await?;
        let reads = names.iter().zip(MODES).map(|(name, mode)| final_reads(&self.client, name, mode));
        let final_values = task::try_join_all(reads).await?;

        // The checkers run on another thread, because the cluster shares this runtime.
        let mut checks = Vec::new();
        let mut lost = 0;
        for (mode, values) in MODES.into_iter().zip(final_values) {
            let name = keyspace_of(mode);
            let history = records.take_history(&name);
            let health = health.clone();
            let verdict = platform::run_blocking(move || judge::keyspace(&name, mode, &history, &values, &health))
                .await
                .context("a checker stopped unexpectedly")?;

            lost += verdict.lost.len();
            checks.extend(verdict.checks.into_iter().map(|check| (keyspace_of(mode), check)));
        }
        checks.extend(self.judge_banks(banks).await?.map(|check| ("bank".to_owned(), check)));

        Ok(DemoResults {
            seed: self.options.seed,
            matrix,
            mirror,
            operations: records.samples.len(),
            transfers: banks.transfers(),
            lost,
            not_recovered: health.problem,
            checks,
        })
    }
}
