//! `fulcrum backup list`: shows the backups in a directory. Needs no cluster, and reads no data files.

use super::{blocking, open};
use crate::args::BackupListArgs;
use crate::backup::check::ProblemKind;
use crate::backup::series;
use crate::backup::storage::Directory;
use crate::context::{CommandResult, Context};
use crate::exit::CliError;
use crate::render::{Table, bytes, count, visible};
use serde::Serialize;
use std::io;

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
    let backups = blocking(move || survey(&directory)).await.map_err(|error| CliError::file(what, error))?;
    let mut table = Table::new(&["name", "state", "cluster"]).right(&["keys", "size"]);
    for backup in &backups {
        let details = [backup.cluster.clone(), backup.keys.map(count), backup.size.map(bytes)];
        let cells = [Some(backup.name.clone()), Some(backup.state.to_owned())].into_iter().chain(details);
        table.row(cells.map(|cell| visible(cell.unwrap_or_default().as_bytes())));
    }
    context.show(backups, if table.is_empty() { "no backups\n".to_owned() } else { table.render(context.paint) })
}

fn survey(directory: &Directory) -> io::Result<Vec<ListedBackup>> {
    let mut backups = Vec::new();
    for name in series::names(directory)? {
        let found = series::complete(&directory.child(&name));
        let state = match &found {
            Ok(_) => "complete",
            Err(problem) => match problem.kind {
                ProblemKind::Absent => continue,
                ProblemKind::Unfinished => "unfinished",
                ProblemKind::Damaged => "damaged",
                ProblemKind::Unreadable => "unreadable",
            },
        };
        let manifest = found.as_ref().ok();
        let cluster = manifest.map(|manifest| {
            let instance: String = manifest.metadata.instance.chars().take(8).collect();
            format!("{} {instance}", manifest.cluster_id).trim_end().to_owned()
        });
        let (keys, size) = manifest.map(|manifest| (manifest.keys(), manifest.size())).unzip();
        backups.push(ListedBackup { name, state, cluster, keys, size });
    }
    Ok(backups)
}
