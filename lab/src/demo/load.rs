//! The load: clients that read and write the imported keys, while a node crashes.

use super::incident::{Incident, Recovery};
use super::series::{Series, SeriesResults, all_series};
use super::setup::Record;
use super::story::Timeline;
use super::{Demo, connect};
use crate::recorded::{ClientRecords, DEADLINE, LoadContext, PlacedKey, RecordingClient};
use crate::ycsb::{KeyChooser, KeyDistribution};
use anyhow::{Context, Result};
use bytes::Bytes;
use fulcrum_client::{Client, Config};
use fulcrum_cluster::Keyspace;
use fulcrum_terminal::{count, span};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Pause after a failed operation. It keeps clients from flooding a cluster that rejects requests.
const PAUSE: Duration = Duration::from_millis(10);

/// State that all clients share.
struct Load {
    context: Arc<LoadContext>,
    keys: Vec<Bytes>,
    /// Spreads the hot keys over the whole data set, so that every group has some.
    chooser: KeyChooser,
    timeline: Timeline,
    recovery: Recovery,
}

impl Load {
    /// Runs one client until the load ends.
    async fn client(
        self: Arc<Self>,
        client: Client,
        keyspace: Arc<Keyspace>,
        series: Series,
        number: u64,
    ) -> ClientRecords {
        let mut rng = self.context.rng(number);
        let mut recorder = RecordingClient::new(self.context.clone(), client.keyspace(&keyspace.name));
        while !self.context.is_over() {
            let key = self.keys[self.chooser.choose(&mut rng) as usize].clone();
            let place = PlacedKey { group: keyspace.group_of(&key), key };
            let succeeded = if rng.bool() {
                recorder.read(&place, series.level).await.is_some()
            } else {
                let written = recorder.put(&place).await;
                written.inspect(|written| self.recovery.acknowledged(&written.receipt, &self.timeline)).is_some()
            };
            if succeeded {
                self.timeline.progress.add(1);
            } else {
                tokio::time::sleep(PAUSE).await;
            }
        }
        recorder.finish()
    }
}

impl Demo<'_> {
    /// Runs the load with its faults. Adds all operations to `records`.
    pub(super) async fn load(
        &mut self,
        keyspaces: &[Arc<Keyspace>],
        data: &[Record],
        records: &mut ClientRecords,
    ) -> Result<(Incident, Vec<SeriesResults>)> {
        let (all_series, options) = (all_series(), self.options);
        let (clients, seed) = (options.clients, options.seed);
        let about =
            format!("{} clients read and write for {}", all_series.len() as u64 * clients, span(options.duration));
        self.story.step(4, "Load", &about);
        self.story.detail(&format!(
            "{clients} clients for each keyspace and read level; half reads, half writes; zipfian keys; seed {seed}"
        ));
        let load = Arc::new(Load {
            context: Arc::new(LoadContext::new(seed)),
            keys: data.iter().map(|(key, _)| key.clone()).collect(),
            chooser: KeyChooser::new(KeyDistribution::Zipfian, data.len() as u64),
            timeline: Timeline::start(self.story, "  load"),
            recovery: Recovery::default(),
        });
        let mut running = Vec::new();
        for (row, series) in (0..).zip(all_series) {
            let client = connect(Config::new(self.cluster.router_address().to_string()), DEADLINE).await?;
            let keyspace = keyspaces.iter().find(|keyspace| keyspace.options.mode == series.mode);
            let keyspace = keyspace.context("a mode of the load has no keyspace")?;
            let start = |number| load.clone().client(client.clone(), keyspace.clone(), series, row * clients + number);
            running.push((series, (0..clients).map(start).collect::<JoinSet<_>>()));
        }
        let incident = self.incident(&load.timeline, &load.recovery).await?;
        load.context.stop();

        let mut rows = Vec::new();
        for (series, tasks) in running {
            let mut own = ClientRecords::default();
            tasks.join_all().await.into_iter().for_each(|client| own.join(client));
            rows.push(SeriesResults::of(series, clients, &own, &incident));
            records.join(own);
        }
        load.timeline.progress.finish();
        let successful = count(rows.iter().map(SeriesResults::successful).sum());
        self.story.detail(&format!("{} operations, {successful} successful", count(records.samples.len() as u64)));
        Ok((Incident { recoveries: load.recovery.times(), ..incident }, rows))
    }
}
