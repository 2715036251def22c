//! `fulcrum delete-range`: deletes the keys of a range. If the command stops early, it prints how to continue.
//!
//! The delete is not atomic. A router deletes page by page, and reports its progress with a token for `--resume`.

use super::prefix_hint::suggest_tuple;
use super::scan::resume_token;
use crate::args::{DeleteRangeArgs, ReadArgs};
use crate::context::{CommandResult, Context, confirm, key_from, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{ProgressDisplay, number_of, receipt_json, visible};
use crate::stop_signals::StopSignals;
use crate::value::Encoding;
use fulcrum_client::{DeleteProgress, DeleteRange, Error, Keyspace, Range};
use fulcrum_types::RequestError;
use futures::TryStreamExt;
use serde_json::json;
use std::io::{self, IsTerminal};
use std::time::Duration;

/// Time limit for counting the keys. The progress bar of a larger range has no total.
const COUNT_WITHIN: Duration = Duration::from_secs(2);

/// Deletes a range of keys.
pub(crate) async fn run(context: &Context, args: &DeleteRangeArgs) -> CommandResult {
    let resume = args.resume.as_deref().map(resume_token).transpose()?;
    let range = args.range.range()?;
    show_plan(describe_plan(args)?);
    let (keyspace, session) = context.keyspace(&args.keyspace).await?;
    let hint = async { suggest_tuple(context, &keyspace, args.range.prefix.as_deref(), &ReadArgs::default()).await };
    if args.dry_run {
        let keys = keyspace.scan(range).allow_torn().count().await.or_fail("cannot count the keys")?;
        if keys == 0 {
            hint.await;
        }
        return context.show(json!({"would_delete": keys}), format!("would delete {}\n", number_of(keys, "key")));
    }

    if args.all {
        confirm(args.yes, &format!("Delete every key of '{}'?", args.keyspace)).await?;
    }

    // Delete until the router has finished or a signal arrives. `ended` is `None` after a signal.
    let delete = if args.all { keyspace.delete_all() } else { keyspace.delete_range(range.clone()) };
    let display = ProgressDisplay::start("deleting", count_for_bar(&keyspace, range).await);
    let mut progress = DeleteProgress { resume: resume.clone(), ..DeleteProgress::default() };
    let mut signals = StopSignals::listen()?;
    let ended = tokio::select! {
        ended = run_delete(delete.after(resume.unwrap_or_default()), &mut progress, &display) => Some(ended),
        () = signals.received() => None,
    };
    display.finish();
    session.save()?;

    if matches!(ended, Some(Ok(()))) && progress.deleted == 0 {
        hint.await;
    }

    // A failure says how much was deleted before it.
    let what = match progress.deleted {
        0 => format!("cannot delete the range of '{}'", args.keyspace),
        keys => format!("deleted {} of '{}', but not the rest of the range", number_of(keys, "key"), args.keyspace),
    };
    let failure = match ended {
        Some(Ok(())) => return show(context, &progress),
        // The same token would fail again.
        Some(Err(error @ Error::Request(RequestError::HistoryLost { .. }))) => {
            return Err(CliError::client(what, &error));
        }
        Some(Err(error)) => CliError::client(what, &error),
        None => CliError::interrupted(what, "stopped by a signal; the router may have deleted further keys"),
    };

    // The token continues after the last progress that the router has reported.
    Err(match &progress.resume {
        Some(token) => failure.remedy(format!("repeat the command with --resume {}", Encoding::Hex.encode(token))),
        None if failure.exit == Exit::Interrupted => failure.remedy("repeat the command"),
        None => failure,
    })
}

/// Describes the delete. Rejects an empty bound, because an unset variable of a script would widen the range.
fn describe_plan(args: &DeleteRangeArgs) -> Result<String, CliError> {
    let range = &args.range;
    let bounds = [
        ("--prefix", "with the prefix", &range.prefix),
        ("--start", "from", &range.start),
        ("--end", "before", &range.end),
    ];

    let mut plan = format!("delete all keys of '{}'", args.keyspace);
    for (option, words, bound) in bounds {
        let Some(bound) = bound else { continue };
        if key_from(bound, false)?.is_empty() {
            let failure = CliError::usage("nothing was deleted", format!("{option} is empty"));
            return Err(failure.remedy(format!("give {option} a value")));
        }
        plan += &format!(" {words} '{}'", visible(bound.as_bytes()));
    }
    Ok(plan)
}

/// Counts the keys of the range, if a terminal shows the progress bar.
async fn count_for_bar(keyspace: &Keyspace, range: Range) -> Option<u64> {
    if !io::stderr().is_terminal() {
        return None;
    }
    tokio::time::timeout(COUNT_WITHIN, keyspace.scan(range).allow_torn().count()).await.ok()?.ok()
}

/// Runs the delete. `progress` stays valid if this fails or is cancelled.
async fn run_delete(
    delete: DeleteRange,
    progress: &mut DeleteProgress,
    display: &ProgressDisplay,
) -> Result<(), Error> {
    let mut totals = std::pin::pin!(delete.progress());
    while let Some(total) = totals.try_next().await? {
        display.add(total.deleted - progress.deleted);
        *progress = total;
    }
    Ok(())
}

/// Prints the result of a complete delete.
fn show(context: &Context, progress: &DeleteProgress) -> CommandResult {
    if context.global.verbose > 0 {
        for receipt in progress.receipts.values() {
            context.show_write_receipt(receipt);
        }
    }
    let receipts: Vec<_> = progress.receipts.values().map(receipt_json).collect();

    let at_least = if progress.is_lower_bound { "at least " } else { "" };
    let deleted = format!("{at_least}{}", number_of(progress.deleted, "key"));
    let text = match progress.skipped {
        0 => format!("deleted {deleted}\n"),
        skipped => format!("deleted {deleted}, and kept {} that changed meanwhile\n", number_of(skipped, "key")),
    };

    let DeleteProgress { deleted, skipped, is_lower_bound, .. } = progress;
    context.show(
        json!({"deleted": deleted, "skipped": skipped, "is_lower_bound": is_lower_bound, "receipts": receipts}),
        text,
    )
}
