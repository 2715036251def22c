//! `fulcrum keyspace scale` and `fulcrum move list`: change the number of groups, and show the progress.
//!
//! A **scale** is a series of **moves**, each of which transfers slots from one group to another. A group that is left
//! without slots is **retired**. The cluster runs the scale itself; this command only starts it and polls. Later scales
//! of a keyspace have higher ids.

use crate::args::{KeyspaceScaleArgs, MoveCommand};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::render::{Paint, Table, bytes, count, keyspace_json, latency, number_of, span, words};
use crate::stop_signals::StopSignals;
use fulcrum_api::config::duration;
use fulcrum_client::{Admin, Error, KeyspaceInfo, MoveInfo, ScaleInfo, ScaleReport};
use fulcrum_types::{GroupId, MoveId, RequestError};
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// The command that shows whether a scale has begun.
const MOVE_LIST: &str = "fulcrum move list";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two progress lines.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// Starts or cancels a scale, and waits for its end.
pub async fn scale(context: &Context, args: &KeyspaceScaleArgs) -> CommandResult {
    let name = &args.name;
    let began = Instant::now();
    let admin = context.admin().await?;
    // Without a number of groups, the command is `--cancel`.
    let (what, begun) = match args.groups {
        Some(groups) => ("cannot scale", admin.scale_keyspace(name, groups).await),
        None => ("cannot cancel the scale of", admin.cancel_scale(name).await),
    };
    let what = format!("{what} keyspace '{name}'");
    let begun = begun.or_fail_change(&what, MOVE_LIST)?;
    let scale = match begun.scaling {
        Some(scale) if !args.no_wait => scale,
        _ => return show(context, &begun, None, &not_awaited_text(&begun)),
    };

    // Wait for the end. A signal ends only the wait.
    let mut signals = StopSignals::listen()?;
    if !context.json() {
        note(format!("keyspace '{name}': {}", heading(&scale)));
    }
    let ended = tokio::select! {
        ended = wait_for_end(context, &admin, name, scale.id) => ended,
        () = signals.received() => return Err(stopped_waiting(name)),
    };
    let FinishedScale { keyspace, report } = ended.or_fail(&what)?;

    // Another command may have cancelled this scale, or started the next one.
    let is_superseded = report.scale().id != scale.id;
    if args.groups.is_some_and(|groups| groups != report.scale().to_groups || report.scale().cancelled) {
        let why = if is_superseded {
            "this scale has ended, and another command has started a new one".to_owned()
        } else {
            format!("another command has cancelled the scale; {}", totals_text(&report))
        };
        let remedy = format!("see `fulcrum keyspace show {name}`");
        return Err(CliError::new(Exit::Failed, "SCALE_CANCELLED", what, why).remedy(remedy));
    }
    show(context, &keyspace, Some(&report), &ended_text(&keyspace, &report, began.elapsed()))
}

fn show(context: &Context, keyspace: &KeyspaceInfo, report: Option<&ScaleReport>, text: &str) -> CommandResult {
    context.show(json!({"keyspace": keyspace_json(keyspace), "scale": report}), format!("{text}\n"))
}

/// The result of a command that does not wait: because of `--no-wait`, or because no scale is in progress.
fn not_awaited_text(keyspace: &KeyspaceInfo) -> String {
    let name = &keyspace.name;
    let groups = number_of(keyspace.options.groups.into(), "group");
    match &keyspace.scaling {
        Some(scale) => format!("keyspace '{name}': {}; see `{MOVE_LIST}`", heading(scale)),
        None => format!("keyspace '{name}' has {groups} and no scale in progress; nothing was changed"),
    }
}

fn stopped_waiting(name: &str) -> CliError {
    let what = format!("stopped waiting for keyspace '{name}'");
    CliError::interrupted(what, "the scale continues in the cluster").remedy(format!(
        "run `{MOVE_LIST}` to see the progress, or `fulcrum keyspace scale {name} --cancel` to cancel the scale"
    ))
}

/// A keyspace after a scale.
pub(super) struct FinishedScale {
    pub(super) keyspace: KeyspaceInfo,
    /// The report of this scale, or of a later one.
    report: ScaleReport,
}

/// What one poll has found out about a scale.
enum ScaleState {
    /// The router does not know the scale yet.
    Unknown,
    Running(Box<ScaleReport>),
    Finished(Box<FinishedScale>),
}

/// Polls until the scale `id` has ended. Ignores outages, because the scale continues without this client.
pub(super) async fn wait_for_end(
    context: &Context,
    admin: &Admin,
    name: &str,
    id: u64,
) -> Result<FinishedScale, Error> {
    let mut last_line_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let line = match poll(admin, name, id).await {
            Ok(ScaleState::Finished(finished)) => return Ok(*finished),
            Ok(ScaleState::Running(report)) => progress(&report),
            Ok(ScaleState::Unknown) => continue,
            Err(error @ Error::Request(RequestError::UnknownKeyspace { .. })) => return Err(error),
            Err(error) => format!("cannot read the progress: {error}; retrying"),
        };

        if last_line_at.elapsed() >= LINE_EVERY && !context.json() {
            last_line_at = Instant::now();
            note(&line);
        }
    }
}

/// Reads the state of the scale `id`.
async fn poll(admin: &Admin, name: &str, id: u64) -> Result<ScaleState, Error> {
    let reports = admin.list_moves(Some(name)).await?;
    let Some(report) = reports.into_iter().find(|report| report.scale().id >= id) else {
        return Ok(ScaleState::Unknown);
    };
    if report.scale().id == id && !report.moves.is_empty() {
        return Ok(ScaleState::Running(Box::new(report)));
    }

    // No move is left, but the scale has ended only when the keyspace no longer lists it.
    let keyspace = admin.show_keyspace(name).await?;
    if keyspace.scaling.is_some_and(|scale| scale.id <= id) {
        return Ok(ScaleState::Running(Box::new(report)));
    }
    Ok(ScaleState::Finished(Box::new(FinishedScale { keyspace, report })))
}

/// The result of a scale that has ended, with advice on what it has left behind.
fn ended_text(keyspace: &KeyspaceInfo, report: &ScaleReport, took: Duration) -> String {
    let name = &keyspace.name;
    let groups = number_of(keyspace.options.groups.into(), "group");
    let mut text = if report.scale().cancelled {
        format!("cancelled the scale of keyspace '{name}'; it has {groups}")
    } else {
        format!("scaled keyspace '{name}' to {groups} in {}", span(took))
    };
    text += &format!("\n{}", totals_text(report));

    if report.scale().cancelled && report.scale().slots_moved > 0 {
        text +=
            &format!("\nthe groups differ in size; run `fulcrum keyspace scale {name} --groups N` to even them out");
    }
    if !keyspace.retired.is_empty() {
        let retired = words(&keyspace.retired);
        let retention = keyspace.options.idempotency_retention;
        text += &format!("\nretired, to be removed after {}: {retired}", duration::format(retention));
    }
    text
}

/// Runs a `fulcrum move` subcommand.
pub async fn moves(context: &Context, command: &MoveCommand) -> CommandResult {
    let MoveCommand::List { keyspace } = command;
    let reports = context.admin().await?.list_moves(keyspace.as_deref()).await.or_fail("cannot list the moves")?;
    context.show(&reports, render(&reports, context.paint))
}

/// Formats a table of the unfinished moves, and two summary lines for each scale.
fn render(reports: &[ScaleReport], paint: Paint) -> String {
    let mut table = Table::new(&["keyspace", "move", "from", "to"]).right(&["slots"]).left(&["driver", "state"]);
    let mut summaries = String::new();
    for report in reports {
        for slot_move in &report.moves {
            table.row([
                report.keyspace.clone(),
                slot_move.id.map_or("-".to_owned(), |id| MoveId(id).to_string()),
                GroupId(slot_move.from).to_string(),
                GroupId(slot_move.to).to_string(),
                format!("{}/{}", slot_move.slots_moved, slot_move.slots),
                slot_move.driver.map_or("-".to_owned(), |node| format!("n{node}")),
                move_state_text(slot_move),
            ]);
        }
        summaries += &format!("\n{}\n  {}\n", summary(report), totals_text(report));
    }

    if table.is_empty() { format!("no slots are moving\n{summaries}") } else { table.render(paint) + &summaries }
}

/// Describes a scale in progress in a few words.
pub(super) fn heading(scale: &ScaleInfo) -> String {
    let verb = if scale.cancelled { "cancelling the scale" } else { "scaling" };
    format!("{verb} {}, {} of {} slots moved", direction_text(scale), scale.slots_moved, scale.slots)
}

fn direction_text(scale: &ScaleInfo) -> String {
    format!("from {} to {}", scale.from_groups, number_of(scale.to_groups.into(), "group"))
}

/// Describes a scale in one line that names its keyspace.
pub(super) fn summary(report: &ScaleReport) -> String {
    let name = &report.keyspace;
    let direction = direction_text(&report.scale());
    match (report.moves.is_empty(), report.scale().cancelled) {
        (true, true) => format!("{name}: the last scale, {direction}, was cancelled"),
        (true, false) => format!("{name}: the last scale, {direction}, is complete"),
        (false, true) => format!("{name}: cancelling the scale {direction}: {}", progress(report)),
        (false, false) => format!("{name}: scaling {direction}: {}", progress(report)),
    }
}

/// Describes the share that is done, the estimated time left in whole seconds, and the current move.
fn progress(report: &ScaleReport) -> String {
    let mut line = format!("{} % done", (report.done * 100.0).floor());
    if let Some(left_ms) = report.time_left_ms {
        line += &format!(", about {} left", span(Duration::from_secs(left_ms / 1000 + 1)));
    }
    if let Some(current) = report.moves.first() {
        line += &format!("; {} to {}: {}", GroupId(current.from), GroupId(current.to), move_state_text(current));
    }
    line
}

/// The phase of a move, or what it is waiting for.
fn move_state_text(slot_move: &MoveInfo) -> String {
    match (&slot_move.waiting, slot_move.waiting_ms) {
        (Some(reason), Some(ms)) => format!("waiting for {}: {reason}", span(Duration::from_secs(ms / 1000))),
        (Some(reason), None) => format!("waiting: {reason}"),
        (None, _) => slot_move.phase.clone(),
    }
}

/// Sums up what a scale has moved, and for how long it has paused requests.
fn totals_text(report: &ScaleReport) -> String {
    let scale = report.scale();
    let keys = count(report.keys);
    let size = bytes(report.bytes);
    let mut text = format!("{} of {} slots moved, {keys} keys and {size} copied", scale.slots_moved, scale.slots);

    if let Some(pauses) = report.pauses
        && pauses.count > 0
    {
        let p50 = latency(Duration::from_micros(pauses.p50_us));
        let p99 = latency(Duration::from_micros(pauses.p99_us));
        let max = latency(Duration::from_micros(pauses.max_us));
        text += &format!("; {}: p50 {p50}, p99 {p99}, max {max}", number_of(pauses.count, "pause"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_shows_each_move_with_the_estimate_and_the_reason_for_waiting() {
        let queued = MoveInfo { from: 1, to: 3, slots: 256, phase: "queued".into(), ..MoveInfo::default() };
        let current = MoveInfo {
            id: Some(4),
            slots_moved: 32,
            driver: Some(2),
            waiting: Some("locks".into()),
            waiting_ms: Some(12_000),
            ..queued.clone()
        };
        let report = ScaleReport {
            keyspace: "a".into(),
            moves: vec![current, queued],
            done: 0.259,
            time_left_ms: Some(200_000),
            ..ScaleReport::default()
        };
        let shown = render(&[report], Paint::plain());
        let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(shown.contains("a move-4 g1 g3 32/256 n2 waiting for 12s: locks a - g1 g3 0/256 - queued"), "{shown}");
        assert!(shown.contains("25 % done, about 3m 21s left; g1 to g3"), "{shown}");
    }
}
