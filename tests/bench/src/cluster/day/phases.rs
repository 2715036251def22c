//! The maintenance of a day. Each phase has a preparation, which does not count for its rate.

use super::name_of;
use super::site::{REPLICAS, Site, bytes_on};
use super::worker::Worker;
use crate::Plan;
use crate::cluster::split::until_no_foreign_keys;
use crate::scenario::{self, RECORD_BYTES, annotate, is_healthy};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use fastrand::Rng;
use fulcrum_client::{Client, GroupStatus, NodeId, Range};
use fulcrum_lab::ycsb::{key_name, random_text};
use fulcrum_test_support::process::Signal;
use futures::TryStreamExt;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

/// Each status involves all nodes, so faster polls would be a load of their own.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(200);
/// Groups of a keyspace before its splits.
pub(super) const GROUPS: u32 = 4;
const RESTARTED_NODE: u64 = 3;
const REPLACED_NODE: u64 = 1;
/// The nodes of zone a. A drain of one relocates its replicas to the other.
const NEIGHBOURS: [u64; 2] = [1, 4];
const IMPORT_FILE: &str = "records.tsv";
const BACKUP: &str = "backup";
const PARTIAL_BACKUP: &str = "backup.partial";
const PHASE_WITHIN: Duration = Duration::from_secs(1_800);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Phase {
    /// `fulcrum import` of values of 1 kB
    Import,
    /// A scan of the largest keyspace
    Scan,
    /// `fulcrum backup create` of the imported keyspace and those of the clients
    Backup,
    /// `fulcrum backup restore` of the imported keyspace under another name
    Restore,
    /// Each group splits, and drops its foreign keys
    Split,
    /// An orderly restart of a node
    Restart,
    /// A node with an empty disk replaces another
    Rebuild,
    /// A drain relocates all replicas of a node
    Relocation,
}

/// The work that a phase has done.
#[derive(Clone, Copy)]
pub(super) struct Throughput {
    pub(super) megabytes: f64,
    pub(super) seconds: f64,
}

impl Throughput {
    /// In MB/s.
    pub(super) fn rate(self) -> f64 {
        self.megabytes / self.seconds
    }
}

/// What the phases affect besides the imported keyspace.
pub(super) struct Scope {
    /// The clients' keyspaces. The backup includes all of them, and the first one splits.
    pub(super) live: Vec<&'static str>,
    /// The keyspace that the scan reads instead of the imported one, and its number of rows.
    pub(super) archive: Option<(&'static str, u64)>,
    /// Ends the node that is replaced.
    pub(super) signal: Signal,
}

/// Performs phases. A phase can run repeatedly on equal data: each `run` has its own keyspaces.
pub(super) struct Operator<'a> {
    site: &'a Site<'a>,
    plan: Plan,
    scope: Scope,
    records: u64,
    /// The keyspaces that must contain all records in the end.
    filled: Vec<String>,
    /// The groups before a node was stopped or drained.
    before: Vec<GroupStatus>,
    scanned_bytes: Arc<AtomicU64>,
}

impl<'a> Operator<'a> {
    /// Writes a file of `megabytes` for the imports.
    pub(super) async fn new(site: &'a Site<'a>, plan: Plan, scope: Scope, megabytes: u64) -> Result<Self> {
        let records = megabytes * 1_000_000 / RECORD_BYTES as u64;
        let path = site.path(IMPORT_FILE);
        spawn_blocking(move || write_records(&path, records)).await??;
        Ok(Self { site, plan, scope, records, filled: Vec::new(), before: Vec::new(), scanned_bytes: Arc::default() })
    }

    /// Does what must precede a phase, including earlier phases that were not selected.
    pub(super) async fn prepare(&mut self, phase: Phase, run: u32) -> Result<()> {
        let source = imported(if matches!(phase, Phase::Import | Phase::Split) { run } else { 0 });
        if !self.filled.contains(&source) {
            scenario::keyspace(&self.site.client, &source, self.plan.mode, REPLICAS, GROUPS).await?;
            if phase != Phase::Import {
                self.import(&source).await?;
            }
            self.filled.push(source);
        }

        match phase {
            Phase::Import | Phase::Scan | Phase::Backup | Phase::Split => {}
            Phase::Restore => {
                if !self.site.path(BACKUP).exists() {
                    self.back_up().await?;
                }
                self.filled.push(restored(run));
            }
            Phase::Restart | Phase::Relocation => self.before = self.site.groups().await?,
            Phase::Rebuild => {
                self.before = self.site.groups().await?;
                self.site.stop_node(REPLACED_NODE, self.scope.signal).await?;
                // Deleting the files would delay the other nodes, which share the disk.
                fs::rename(self.site.data_directory(REPLACED_NODE), self.site.path(&format!("old-disk-{run}")))?;
            }
        }
        Ok(())
    }

    /// Performs a phase that is prepared.
    pub(super) async fn perform(&self, phase: Phase, run: u32) -> Result<Throughput> {
        let begun = Instant::now();
        let work = async {
            match phase {
                Phase::Import => self.import(&imported(run)).await,
                Phase::Scan => self.long_scan().await,
                Phase::Backup => self.back_up().await,
                Phase::Restore => self.restore(run).await,
                Phase::Split => self.split(run).await,
                Phase::Relocation => self.relocate().await,
                Phase::Restart => {
                    self.site.stop_node(RESTARTED_NODE, Signal::TERM).await?;
                    self.recover(RESTARTED_NODE).await.map(|()| 0)
                }
                Phase::Rebuild => self.recover(REPLACED_NODE).await.map(|()| bytes_on(&self.before, REPLACED_NODE)),
            }
        };
        let failed = || format!("the {} failed", name_of(&phase));
        let bytes = timeout(PHASE_WITHIN, Box::pin(work)).await.with_context(failed)?.with_context(failed)?;
        Ok(Throughput { megabytes: bytes as f64 / 1e6, seconds: begun.elapsed().as_secs_f64() })
    }

    /// Returns the bytes that the first run of a phase has processed so far.
    pub(super) async fn progress(&self, phase: Phase) -> Result<u64> {
        match phase {
            Phase::Import => self.stored_bytes(&imported(0)).await,
            Phase::Scan => Ok(self.scanned_bytes.load(Relaxed)),
            Phase::Backup => Ok([PARTIAL_BACKUP, BACKUP].iter().map(|name| size_of_files(&self.site.path(name))).sum()),
            Phase::Restore => self.stored_bytes(&restored(0)).await,
            Phase::Split | Phase::Restart => Ok(0),
            Phase::Relocation => {
                let node = self.drained_node();
                Ok(bytes_on(&self.before, node).saturating_sub(bytes_on(&self.site.groups().await?, node)))
            }
            // The status counts a replica's data only after its snapshot is complete.
            Phase::Rebuild => Ok(size_of_files(&self.site.data_directory(REPLACED_NODE).join("tables"))),
        }
    }

    /// Fails if an imported or restored record is missing, or if a node has crashed.
    pub(super) async fn check(&self) -> Result<()> {
        for keyspace in &self.filled {
            self.scan(keyspace.clone(), self.records).await?;
        }
        self.site.check_nodes()
    }

    fn record_bytes(&self) -> u64 {
        self.records * (key_name(0).len() + RECORD_BYTES) as u64
    }

    async fn import(&self, keyspace: &str) -> Result<u64> {
        self.site.fulcrum("import", &format!("import {keyspace} {IMPORT_FILE}")).await?;
        Ok(self.record_bytes())
    }

    /// Repeats a scan for at least twice the duration of a round.
    async fn long_scan(&self) -> Result<u64> {
        let archive = self.scope.archive.map(|(name, rows)| (name.to_owned(), rows));
        let (keyspace, rows) = archive.unwrap_or((imported(0), self.records));
        let until = Instant::now() + 2 * self.plan.round;
        self.scanned_bytes.store(0, Relaxed);
        while Instant::now() < until {
            self.scan(keyspace.clone(), rows).await?;
        }
        Ok(self.scanned_bytes.load(Relaxed))
    }

    async fn scan(&self, keyspace: String, expected: u64) -> Result<()> {
        let config = self.site.application(0)?;
        let bytes = self.scanned_bytes.clone();
        let scan = Worker::start(async move || {
            let mut rows = Box::pin(Client::connect(config).await?.keyspace(&keyspace).scan(Range::all()).rows());
            let mut found = 0;
            while let Some(row) = rows.try_next().await.map_err(annotate)? {
                bytes.fetch_add((row.key.len() + row.value.value.len()) as u64, Relaxed);
                found += 1;
            }
            ensure!(found == expected, "{keyspace} has {found} of {expected} records");
            Ok(())
        });
        scan.result().await
    }

    async fn back_up(&self) -> Result<u64> {
        let source = imported(0);
        let keyspaces = [&[source.as_str()], &self.scope.live[..]].concat().join(" --keyspace ");
        self.site.fulcrum("backup", &format!("backup create {BACKUP} --keyspace {keyspaces}")).await?;
        Ok(self.record_bytes())
    }

    async fn restore(&self, run: u32) -> Result<u64> {
        let source = imported(0);
        let arguments = format!("backup restore {BACKUP} --keyspace {source} --as {source}={}", restored(run));
        self.site.fulcrum("restore", &arguments).await?;
        Ok(self.record_bytes())
    }

    async fn split(&self, run: u32) -> Result<u64> {
        let admin = self.site.client.admin();
        let source = imported(run);
        let keyspaces = [source.as_str()].into_iter().chain(self.scope.live.first().copied());
        for keyspace in keyspaces.clone() {
            let groups = admin.show_keyspace(keyspace).await?.groups.len() as u32;
            admin.scale_keyspace(keyspace, 2 * groups).await?;
        }
        for keyspace in keyspaces {
            while admin.show_keyspace(keyspace).await?.target_groups.is_some() {
                self.site.check_nodes()?;
                sleep(POLL_EVERY).await;
            }
        }
        until_no_foreign_keys(&self.site.client, &source).await?;
        Ok(self.record_bytes())
    }

    /// The node of zone a with more data.
    fn drained_node(&self) -> u64 {
        let [first, second] = NEIGHBOURS;
        std::cmp::max_by_key(first, second, |node| bytes_on(&self.before, *node))
    }

    async fn relocate(&self) -> Result<u64> {
        let admin = self.site.client.admin();
        let node = self.drained_node();
        admin.drain_node(NodeId(node)).await?;
        while self.site.groups().await?.iter().flat_map(|group| &group.replicas).any(|replica| replica.node == node) {
            self.site.check_nodes()?;
            sleep(POLL_EVERY).await;
        }
        admin.abort_drain(NodeId(node)).await?;
        Ok(bytes_on(&self.before, node))
    }

    /// Starts a node. Waits until all replicas are in sync and have their keys again. No client deletes keys.
    async fn recover(&self, node: u64) -> Result<()> {
        let keys = |group: &GroupStatus| group.replicas.iter().map(|replica| replica.keys).min();
        let is_complete = |group: &GroupStatus| {
            // A split reduces the keys of a group, but happens only when all its replicas have caught up.
            let before = self.before.iter().find(|before| before.id == group.id && before.slots == group.slots);
            is_healthy(group) && keys(group) >= before.and_then(keys)
        };
        self.site.start_node(node)?;
        while !self.site.groups().await?.iter().all(is_complete) {
            self.site.check_nodes()?;
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    async fn stored_bytes(&self, keyspace: &str) -> Result<u64> {
        let groups = self.site.groups().await?.into_iter().filter(|group| group.keyspace == keyspace);
        Ok(groups.filter_map(|group| group.replicas.iter().map(|replica| replica.data_bytes).max()).sum())
    }
}

fn imported(run: u32) -> String {
    format!("imported-{run}")
}

fn restored(run: u32) -> String {
    format!("restored-{run}")
}

/// Writes records with keys in random order, and with values that compress poorly.
fn write_records(path: &Path, count: u64) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut draw = Rng::with_seed(0);
    for record in 0..count {
        file.write_all(&[&key_name(record)[..], b"\t", &random_text(&mut draw, RECORD_BYTES), b"\n"].concat())?;
    }
    // The kernel would otherwise write the file during a measurement.
    file.into_inner()?.sync_all()
}

/// Returns the size of all files below a path. A file that disappears meanwhile counts as empty.
fn size_of_files(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of_files(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}
