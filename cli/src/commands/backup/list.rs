//! `fulcrum backup list`: shows the backups in a directory. Needs no cluster, and reads no data files.

use super::{blocking, open};
use crate::args::BackupListArgs;
use crate::backup::check::ProblemKind;
use crate::backup::storage::Directory;
use crate::backup::{Manifest, series};
use crate::context::{CommandResult, Context};
use crate::exit::CliError;
use crate::render::{Table, bytes, count, visible};
use serde::Serialize;
use std::io;

/// The list shows this many characters of a cluster instance.
const INSTANCE_CHARS: usize = 8;

/// A line of the list. Only a complete backup has the last three fields.
#[derive(Serialize)]
struct ListedBackup {
    name: String,
    state: &'static str,
    cluster: Option<String>,
    keys: Option<u64>,
    size: Option<u64>,
}

/// Lists the backups, ordered by name.
pub async fn run(context: &Context, args: &BackupListArgs) -> CommandResult {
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

    let text = if table.is_empty() { "no backups\n".to_owned() } else { table.render(context.paint) };
    context.show(backups, text)
}

/// Describes each subdirectory that holds a backup, complete or not.
fn list_backups(directory: &Directory) -> io::Result<Vec<ListedBackup>> {
    let mut backups = Vec::new();
    for name in series::names(directory)? {
        let backup = match series::manifest_if_complete(&directory.child(&name)) {
            Ok(manifest) => ListedBackup::complete(name, &manifest),
            Err(problem) => match problem.kind {
                ProblemKind::Absent => continue,
                ProblemKind::Unfinished => ListedBackup::unusable(name, "unfinished"),
                ProblemKind::Damaged => ListedBackup::unusable(name, "damaged"),
                ProblemKind::Unreadable => ListedBackup::unusable(name, "unreadable"),
            },
        };
        backups.push(backup);
    }
    Ok(backups)
}

impl ListedBackup {
    fn complete(name: String, manifest: &Manifest) -> Self {
        let instance: String = manifest.metadata.instance.chars().take(INSTANCE_CHARS).collect();
        let cluster = format!("{} {instance}", manifest.cluster_id).trim_end().to_owned();
        Self {
            name,
            state: "complete",
            cluster: Some(cluster),
            keys: Some(manifest.keys()),
            size: Some(manifest.size()),
        }
    }

    fn unusable(name: String, state: &'static str) -> Self {
        Self { name, state, cluster: None, keys: None, size: None }
    }
}
