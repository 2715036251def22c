//! Prepares the files that a restore reads. It changes nothing in the cluster.

use super::input::RestoreInput;
use super::prefix;
use super::source::{Series, SourceError};
use crate::args::{BackupRestoreArgs, RestoreTime};
use crate::backup::times::show_time;
use crate::commands::backup::{blocking, open, plan, warn_of_modes};
use crate::context::Context;
use crate::exit::CliError;
use fulcrum_os::clock::{Clock, SystemClock};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Finds the moment, prints it, and merges its increments.
pub(super) async fn open_input(context: &Context, args: &BackupRestoreArgs) -> Result<RestoreInput, CliError> {
    let location = open(&args.directory)?;
    let at_ms = match args.at {
        RestoreTime::Newest => None,
        RestoreTime::At(at_ms) => Some(at_ms),
        RestoreTime::Ago(ago) => {
            Some(SystemClock.now().wall_ms.saturating_sub(ago.as_millis().try_into().unwrap_or(u64::MAX)))
        }
    };

    let mut series = Arc::new(blocking(move || Series::find(&location, at_ms)).await?);
    loop {
        match open_moment(context, args, &series).await {
            Ok(input) => return Ok(input),
            Err(error) => series = Arc::new(series.after_failure(error)?),
        }
    }
}

async fn open_moment(
    context: &Context,
    args: &BackupRestoreArgs,
    series: &Arc<Series>,
) -> Result<RestoreInput, SourceError> {
    let shared = series.clone();
    let mut source = blocking(move || shared.open()).await?;
    let is_followed = source.manifest.continuous.is_some();
    let selected = plan::select_keyspaces(&source.manifest, args)?;
    let mut ids = BTreeSet::from_iter(selected.iter().map(|(entry, _)| entry.id));
    if is_followed || args.at != RestoreTime::Newest {
        series.show();
        warn_of_modes(selected.into_iter().map(|(entry, _)| entry));
    }

    let shared = series.clone();
    let wanted = ids.clone();
    let names = !plan::selects_all(args) || !args.prefix.is_empty();
    let mut source = blocking(move || shared.complete(&mut source, &wanted, names).map(|()| source)).await?;
    let left_out = series.leave_out(&mut source);
    ids.retain(|id| source.manifest.keyspaces.iter().any(|entry| entry.id == *id));
    if ids.is_empty() && !left_out.older.is_empty() {
        return Err(left_out.refusal().into());
    }
    let args = &left_out.narrow(args);

    let can_move = matches!(args.at, RestoreTime::Ago(_)) || (is_followed && args.at == RestoreTime::Newest);
    let input = RestoreInput {
        directory: source.chain().backup.directory.clone(),
        manifest: source.manifest.clone(),
        moment: show_time(series.selected().moment.time_ms),
        fixed_at: can_move.then(|| left_out.exact_at.clone()),
        left_out,
        is_checked: false,
        is_complete: source.chain().backup.first_problem_of_listing().is_none(),
    };
    if source.is_full_backup() && args.prefix.is_empty() {
        return Ok(input);
    }

    // The merge can take minutes, so mistakes in the arguments come first.
    let client = context.client().await?;
    let prefixes = prefix::parse(args)?;
    if prefixes.is_empty() {
        plan::make(context, &client, args, &input.manifest).await?;
    } else {
        prefix::find_target(context, &client, args, &input.manifest).await?;
    }
    let (directory, manifest) = blocking(move || source.merge(ids, &prefixes)).await?;
    Ok(RestoreInput { directory, manifest, is_checked: true, is_complete: true, ..input })
}
