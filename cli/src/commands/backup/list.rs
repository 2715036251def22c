//! `fulcrum backup list`: shows the backups in a directory. Needs no cluster, and reads no data files.

use super::{blocking, describe_older, open, warn_of_modes};
use crate::args::BackupListArgs;
use crate::backup::chain::{Chain, Span};
use crate::backup::check::ProblemKind;
use crate::backup::manifest::{Moment, OlderKeyspace};
use crate::backup::series;
use crate::backup::storage::{Directory, in_parallel};
use crate::backup::times::show_time;
use crate::context::{CommandResult, Context};
use crate::exit::CliError;
use crate::render::{Table, bytes, count, span, visible};
use serde::Serialize;
use std::io;
use std::time::Duration;

/// The list shows this many characters of a cluster instance.
const INSTANCE_CHARS: usize = 8;

/// A line of the list. Only a complete backup has more than a name and a state.
#[derive(Default, Serialize)]
struct ListedBackup {
    name: String,
    state: &'static str,
    cluster: Option<String>,
    keys: Option<u64>,
    size: Option<u64>,
    spans: Vec<Span>,
    /// The keyspaces whose data is older than the last moment.
    older: Vec<OlderKeyspace>,
    #[serde(skip)]
    last: Option<Moment>,
    #[serde(skip)]
    is_followed: bool,
}

/// Lists the backups, oldest first.
pub(crate) async fn run(context: &Context, args: &BackupListArgs) -> CommandResult {
    let directory = open(&args.directory)?;
    let what = format!("cannot list the backups in {directory}");
    let backups = blocking(move || list_backups(&directory)).await.map_err(|error| CliError::file(what, error))?;

    let mut table = Table::new(&["name", "state", "cluster"]).right(&["keys", "size"]);
    for backup in &backups {
        table.row([
            visible(backup.name.as_bytes()),
            backup.state.to_owned(),
            visible(backup.cluster.as_deref().unwrap_or_default().as_bytes()),
            backup.keys.map(count).unwrap_or_default(),
            backup.size.map(bytes).unwrap_or_default(),
        ]);
    }

    let mut text = if table.is_empty() { "no backups\n".to_owned() } else { table.render(context.paint) };
    if backups.iter().any(|backup| backup.is_followed) {
        let mut usable = Vec::from_iter(backups.iter().filter(|backup| !backup.spans.is_empty()));
        usable.sort_by_key(|backup| &backup.cluster);
        for of_cluster in usable.chunk_by(|a, b| a.cluster == b.cluster) {
            text += &format!("\n{}", span_table(of_cluster).render(context.paint));
            text += &older_lines(of_cluster);
        }
    }
    context.show(backups, text)
}

/// Names the keyspaces that are older than the newest moment of these backups.
fn older_lines(backups: &[&ListedBackup]) -> String {
    let newest = backups.iter().filter_map(|backup| Some((backup.last?, backup))).max_by_key(|(last, _)| *last);
    let Some((last, backup)) = newest else { return String::new() };
    let line = |keyspace| format!("in {}, {}\n", backup.name, describe_older(keyspace, last.time_ms));
    backup.older.iter().map(line).collect()
}

/// Lists the spans of backups in the order of time, and the gaps between them.
fn span_table(backups: &[&ListedBackup]) -> Table {
    let mut spans = Vec::from_iter(backups.iter().flat_map(|backup| backup.spans.iter().map(|at| (at, &backup.name))));
    spans.sort_unstable();

    let mut table = Table::new(&[]).whole("from").whole("to").whole("restorable from");
    let mut covered_ms = None;
    for (&Span { from_ms, to_ms }, name) in spans {
        if let Some(end_ms) = covered_ms.filter(|end_ms| *end_ms < from_ms) {
            let gap = format!("(gap of {})", span(Duration::from_millis(from_ms - end_ms)));
            table.row([show_time(end_ms), show_time(from_ms), gap]);
        }
        table.row([show_time(from_ms), show_time(to_ms), visible(name.as_bytes())]);
        covered_ms = covered_ms.max(Some(to_ms));
    }
    table
}

/// Describes each subdirectory that holds a backup, complete or not.
fn list_backups(directory: &Directory) -> io::Result<Vec<ListedBackup>> {
    let names = series::names(directory)?;
    let chains = in_parallel(&names, |name| {
        let chain = Chain::open(&directory.child(name))?;
        if let Some(problem) = chain.backup.first_problem_of_listing() {
            return Err(problem);
        }
        let older = chain.older_at(chain.last_moment());
        Ok((chain, older.ok()))
    });

    let mut backups = Vec::new();
    let mut followed = Vec::new();
    // An unusable backup has no sequence, and follows the backup with the preceding name.
    let mut sequence = 0;
    for (name, chain) in names.iter().cloned().zip(chains) {
        let backup = match chain {
            Ok((chain, older)) => {
                sequence = chain.first().sequence;
                let backup = ListedBackup::complete(name, &chain, older);
                if backup.is_followed {
                    followed.extend(chain.backup.manifest.keyspaces);
                }
                backup
            }
            Err(problem) => {
                let state = match problem.kind {
                    ProblemKind::Absent => continue,
                    ProblemKind::Unfinished => "unfinished",
                    ProblemKind::Damaged => "damaged",
                    ProblemKind::UnknownFormat => "unknown format",
                    ProblemKind::Archived => "archived",
                    ProblemKind::Unreadable => "unreadable",
                };
                ListedBackup { name, state, ..ListedBackup::default() }
            }
        };
        backups.push((sequence, backup));
    }
    warn_of_modes(&followed);
    backups.sort_by_key(|(sequence, _)| *sequence);
    Ok(backups.into_iter().map(|(_, backup)| backup).collect())
}

impl ListedBackup {
    /// `older` is `None` if the last description cannot be read.
    fn complete(name: String, chain: &Chain, older: Option<Vec<OlderKeyspace>>) -> Self {
        let manifest = &chain.backup.manifest;
        let instance: String = manifest.metadata.instance.chars().take(INSTANCE_CHARS).collect();
        let cluster = format!("{} {instance}", manifest.cluster_id).trim_end().to_owned();
        Self {
            name,
            state: if chain.is_broken() || older.is_none() { "lacks increments" } else { "complete" },
            cluster: Some(cluster),
            keys: Some(manifest.keys()),
            size: Some(manifest.size().saturating_add(chain.increment_bytes())),
            spans: chain.spans(),
            older: older.unwrap_or_default(),
            last: Some(chain.last_moment()),
            is_followed: manifest.continuous.is_some(),
        }
    }
}
